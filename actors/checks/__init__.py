"""Checks that need no run: of providers, and of the machines that runs have left."""

"""Checks that need no run: of providers, their offers, and the machines that runs have left."""

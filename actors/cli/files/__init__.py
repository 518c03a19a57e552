"""Keeps the import path that `actors.shapes` had in version 0.2.0 working."""

"""Keeps two import paths that the manual shows."""

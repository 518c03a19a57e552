"""Loads, checks and compares shape files."""

"""Checks the values of a shape file, individually and in combination."""

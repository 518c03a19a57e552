"""Checks the values of a shape file, individually and in combination.

Each module adds the errors and warnings on one topic to a `Document`.  Read `values.py` first, for
the types of single values, and then `rules.py`, which calls most other checks.
"""

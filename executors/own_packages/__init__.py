"""Finds what a group's `install` means, without running any code of the project.

This package runs in the reconciler; `node/environments` does the installing.  Read `entries.py`
first.
"""

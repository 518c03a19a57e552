"""Finds or builds the environment of a group's `requirements` and `install`.

This package is the builder, a script that a keeper runs on the node's machine.  Read `main.py`
first.
"""

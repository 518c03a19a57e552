"""Carries out the operations of each attempt, one at a time, and records their results.

This package lies between the driver and the providers.  Read `executor.py` first.

A rule that is marked ‡ was checked against its alternative in a search of the state space; see
docs/design.md.
"""

"""Checks that need no run: of providers, and of the machines and files that runs have left.

These modules do the work of `doctor` and `gc`.  Read `doctor.py` first.
"""

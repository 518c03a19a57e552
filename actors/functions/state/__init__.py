"""Finds the values that a script has set in its own modules, which its calls must get too.

Read `changes.py` first, and then `reach.py`, which finds the variables that a call can read.
"""

"""Estimates what a start or a change would cost.

Read `quotes.py` first, which builds the quote from the machines that `needs.py` counts.
"""

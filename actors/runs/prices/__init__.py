"""Asks providers for their offers, and estimates what a shape would cost.  It rents nothing.

Read `offers.py` first, and then `estimates.py`, which has the arithmetic.
"""

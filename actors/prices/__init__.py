"""Asks providers for their offers, and estimates what a shape would cost.  It rents nothing."""

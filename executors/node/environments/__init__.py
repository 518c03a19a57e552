"""Finds or builds the environment of a group's `requirements`.  See `main.py`."""

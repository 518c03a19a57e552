"""Writes the state file from which a later reconciler takes a run over, and restores the state.

Read `file.py` first, which defines the format.  `first_state.py` restores a run from it.
"""

"""Applies ("folds") observations to the state of one node.

Read `observe.py` first.  It filters observations, and passes each to the module that applies it.
"""

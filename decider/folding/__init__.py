"""Applies ("folds") observations to the state of one node."""

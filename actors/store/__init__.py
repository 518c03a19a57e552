"""Writes the state file from which a later reconciler takes a run over, and restores the state."""

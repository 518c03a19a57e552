"""Handles the state and results that an earlier run of the same shape file has left."""

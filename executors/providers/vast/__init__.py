"""Rents machines at Vast.ai."""

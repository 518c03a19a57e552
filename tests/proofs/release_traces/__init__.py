"""Traces that a release has recorded of its own simulations, replayed by the present code."""

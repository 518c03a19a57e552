"""Decides what a caller's requests change: new shapes, restarts, stops, drains and readiness.

Read `shapes.py` first, which accepts a new shape.  `nodes.py` turns requests about nodes into such
a shape.
"""

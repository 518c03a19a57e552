"""Lists what a state directory holds, and removes the environments and caches that are unused.

This package is the host's side of `gc --disk`.  Read `main.py` first.
"""

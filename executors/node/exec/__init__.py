"""The node's side of `exec`, `cp` and `port-forward`.

Each request is served by a process of its own.  Read `main.py` first.
"""

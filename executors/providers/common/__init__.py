"""The code that the built-in providers share, such as building a node's spec and fetching outputs.

Read `node_spec.py` first.
"""

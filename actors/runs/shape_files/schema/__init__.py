"""Declares the keys of a shape file, and makes specs and the JSON schema from them.

Read `keys.py` first.  It declares the top-level keys, and `group_keys.py` those of a group.
"""

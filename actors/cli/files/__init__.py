"""Keeps the import path that `actors.shapes` had in version 0.2.0 working.

Its only module is `shape_file.py`.  New code belongs in `actors.shapes`.
"""

"""Stores the output of nodes and the events of a run in a folder, and reads them back.

Read `journal.py` first, and then `segments.py`, which implements its rotated files.
"""

"""Writes and reads the lasting records of jobs.  See docs/reference/records.md.

The package also judges whether a recorded result is stale.  Read `format.py` first, and then
`recorder.py` for writing or `reader.py` for reading.
"""

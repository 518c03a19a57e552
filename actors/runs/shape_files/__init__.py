"""Loads, checks and compares shape files.

`syntax` parses a file, `schema` declares its keys, and `checks` validates their values.  Read
`shape_file.py` first, which runs these stages.
"""

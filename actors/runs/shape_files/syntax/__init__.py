"""Parses TOML, YAML and JSON into a document that knows the position of each value.

Read `reading.py` first.  It chooses the parser, and fills in the `Document` of `document.py`.
"""

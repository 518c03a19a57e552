"""Transfers a tree of files to or from a node: lists it, sends what is missing, and writes it.

Read `listing.py` first for the types, and then `stream.py` for the protocol.
"""

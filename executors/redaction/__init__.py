"""Reads secrets, and keeps them out of logs, errors and patches.

Read `secret_references.py` first, and then `secret_words.py`, which recognises secrets in text.
"""

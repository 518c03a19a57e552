"""Runs the command in a container: starts, watches and stops it, and moves its files.

Read `watches.py` first, and then `watch.py` and `session.py`.  The shell code is in `../scripts`.
"""

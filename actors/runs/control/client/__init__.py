"""Finds a run from another process, and queries, changes or shuts down that run.

Read `run.py` first, which has the public class `Run`, and then `connection.py`.
"""

"""The server of `dashboard`.  It is a client of the runs, in a process of its own.

Read `server.py` first.  `api.py` has the routes, and `runs.py` polls the runs.
"""

"""Takes over the run of an earlier process: its stored state, and its leases.

This code runs at startup, before the driver does.  Read `leases.py` first, which works without a
state file, and then `from_store.py`.
"""

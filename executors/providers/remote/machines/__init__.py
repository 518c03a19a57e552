"""Gets machines from a cloud.  Most parts are shared with the source for batch schedulers.

Read `cloud.py` first, and then `leases.py`, which has the shared steps.
"""

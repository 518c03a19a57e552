"""The agent: it serves all nodes of a machine over one connection, and starts their keepers.

Read `agent.py` first, which handles the reconciler's requests.  The other modules hold the work
behind those requests, such as uploads, downloads and measurements.
"""

"""Runs nodes on a list of SSH hosts, and manages their slots, placement and outages.

Read `provider.py` first, and then `source.py`, which gives each node a slot on a host.
"""

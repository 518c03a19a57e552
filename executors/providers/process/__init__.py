"""Runs nodes as processes on this machine.  This is the default provider.  Read `provider.py`
first.

The names are imported when they are first used, because a program that only checks a shape file
does not need them.
"""

lazy from cluster_reconciler.executors.providers.process.provider import ProcessProvider
lazy from cluster_reconciler.executors.providers.process.spawning import Containment

__all__ = ["Containment", "ProcessProvider"]

"""Clusters for tests: they run in the test's thread, on a clock that the test moves.

Read `cluster.py` first, which steps the driver alone.  `world.py` adds executors and providers.
"""

lazy from cluster_reconciler.actors.testing.oracle import accounted, check_machines, check_world
lazy from cluster_reconciler.actors.testing.witness import Witness, witness_of

__all__ = ["Witness", "accounted", "check_machines", "check_world", "witness_of"]

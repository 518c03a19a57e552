"""Clusters for tests: they run in the test's thread, on a clock that the test moves.

Read `cluster.py` first, which steps the driver alone.  `world.py` adds executors and providers.
"""

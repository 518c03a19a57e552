"""The clusters that programs embed: `Cluster` and `AsyncCluster`.

The work is done in `actors.runtime`.  Read `cluster.py` first.
"""

"""Tracks which nodes have joined the cluster, and which are lost.

Read `listener.py` first.  It applies the rules of `members.py` to the nodes' heartbeats.
"""

lazy from cluster_reconciler.actors.swarm.address import SwarmListenError
lazy from cluster_reconciler.actors.swarm.listener import SwarmListener, SwarmSource, token_of

__all__ = ["SwarmListenError", "SwarmListener", "SwarmSource", "token_of"]

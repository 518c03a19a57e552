"""Keeps the import path that `actors.swarm.address` had in version 0.1.0."""

from cluster_reconciler.actors.swarm.address import SwarmListenError

__all__ = ["SwarmListenError"]

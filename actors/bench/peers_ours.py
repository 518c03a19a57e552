"""Measure our driver for the comparison with peers, on the plain queue of `loop`.

Only the driver is timed, not the creation of replies.  Each node takes all steps: lease, bootstrap,
swarm join and hand-over.
"""

from cluster_reconciler.actors.bench.loop import Loop
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.messages import SafetyTick, Trigger


class OurCluster:
    """A driver for a new cluster that starts without nodes."""

    def __init__(self, nodes: int) -> None:
        self.loop = Loop(shape_of(nodes, in_flight=nodes))

    def converge(self) -> float:
        """Start all nodes and return seconds of CPU time; call this only once."""
        return self.loop.converge_in_batches(Trigger())

    def steady(self) -> float:
        """Return seconds of CPU time for a trigger and its pass; call `converge` first."""
        return self.loop.timed(Trigger())

    def full_pass(self) -> float:
        """Return seconds of CPU time for a safety tick and its pass over every node.

        Call `converge` first.
        """
        return self.loop.timed(SafetyTick())

    def close(self) -> None:
        """Do nothing: there are no resources to release."""

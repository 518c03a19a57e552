"""Settles the results that rest on a repeated step, by the rules in `lives/presumed.py`."""

from cluster_reconciler.decider.lives.presumed import is_decided, presumed_jobs, settled
from cluster_reconciler.decider.notices import PresumptionFailed
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.messages import LogicalNodeId


class PresumptionPolicy:
    """Watches the jobs whose files later steps presume to stay the same."""

    def __init__(self) -> None:
        self._presumed: set[LogicalNodeId] | None = None
        """The jobs that are not decided yet.  Only a start presumes, so the first cycle finds all.
        """

    def settle(self, situation: Situation) -> Revision:
        """Keep or discard the later results of each repeat that has been decided."""
        if self._presumed is None:
            self._presumed = presumed_jobs(situation.state.nodes)
        if not self._presumed:
            return UNCHANGED
        desired = situation.desired
        groups = situation.groups()
        nodes = situation.state.nodes
        revisions = []
        undecided_before = len(self._presumed)
        for job in sorted(self._presumed):
            if not is_decided(job, nodes, desired, groups):
                continue
            self._presumed.remove(job)
            nodes = dict(nodes)  # The next job is judged with what this one has changed.
            for node, runs_again in list(settled(job, nodes, desired)):
                nodes[node.record.logical_node_id] = node
                revisions.append(NodeRevision(node, PresumptionFailed(job) if runs_again else None))
        # After a decision, another repeat may count as skipped.
        return Revision(nodes=revisions, needs_cycle=len(self._presumed) < undecided_before)

"""Settles the results that rest on a repeated step, by the rules in `lives/presumed.py`."""

from cluster_reconciler.decider.lives.presumed import (
    check_rerun_outputs,
    is_rerun_decided,
    reruns_expected_to_match,
)
from cluster_reconciler.decider.notices import PresumptionFailed
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.messages import LogicalNodeId


class RerunCheckPolicy:
    """Checks that a repeated pipeline step reproduces its earlier outputs.

    `up --stale` keeps the results of later steps on that presumption.  If it turns out to be wrong,
    those steps run again.
    """

    def __init__(self) -> None:
        self._presumed: set[LogicalNodeId] | None = None
        """The jobs that are not decided yet.  Only a start presumes, so the first cycle finds all.
        """

    def check_finished_reruns(self, situation: Situation) -> Revision:
        """Decide whether pipeline steps must run again because an earlier step was repeated.

        Once the repeated step has ended, its new outputs are compared with its old ones.  The later
        steps keep their results only if the outputs are the same.
        """
        if self._presumed is None:
            self._presumed = reruns_expected_to_match(situation.state.nodes)
        if not self._presumed:
            return UNCHANGED
        desired = situation.desired
        groups = situation.groups()
        nodes = situation.state.nodes
        revisions = []
        undecided_before = len(self._presumed)
        for job in sorted(self._presumed):
            if not is_rerun_decided(job, nodes, desired, groups):
                continue
            self._presumed.remove(job)
            # Update a copy of the nodes, so that the next job is judged with this job's changes.
            nodes = dict(nodes)
            for node, runs_again in list(check_rerun_outputs(job, nodes, desired)):
                nodes[node.record.logical_node_id] = node
                revisions.append(NodeRevision(node, PresumptionFailed(job) if runs_again else None))
        # Request another planning cycle if a rerun has just ended.  Its result may cause another
        # rerun to be skipped, which only the next cycle can detect.
        return Revision(nodes=revisions, needs_cycle=len(self._presumed) < undecided_before)

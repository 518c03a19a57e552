"""Withdraws the queued jobs of a group that has reached its `max_failures`.

Such a job would start by itself, so the decider must assume that it runs.  Only its provider knows
without a race whether it has begun.  If it has not, the provider reports the job as ended.
"""

from collections.abc import Iterable, Sequence

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import life_of, starts_without_reconciler
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeId, NodeGroupId


class QueuedJobCanceller:
    """Cancels the jobs that still wait in a scheduler's queue when their group reaches
    `max_failures`.  Only the driver's thread may use it.
    """

    def __init__(self, view: DriverView, providers: Iterable[Provider]) -> None:
        self._view = view
        self._withdraw = capabilities_by_kind(providers, lambda can: can.withdraw_start)
        self._halted: Sequence[NodeGroupId] = ()

    def cancel_in_halted_groups(
        self, touched: Iterable[LogicalNodeId], halted: Sequence[NodeGroupId]
    ) -> None:
        """Cancel the queued jobs of the `halted` groups, which have reached `max_failures`.

        A job that has run before stays in the scheduler's queue.  Call this after each message.
        """
        names = touched if halted == self._halted else self._view.nodes()
        for node in filter(None, map(self._view.node, names if halted else ())):
            record = node.record
            withdraw = self._withdraw.get(record.desired.provider)
            if withdraw and record.group_id in halted and _may_be_queued_and_never_run(node):
                withdraw(AttemptIdentity(record.run_id, record.logical_node_id, node.attempt))
        # Set this last, so that all nodes are examined again after an exception.
        self._halted = halted


def _may_be_queued_and_never_run(node: ManagedNode) -> bool:
    """Return whether the job may still be in a scheduler's queue without ever having run."""
    life = life_of(node)
    has_run_before = life.tries or life.returned or life.preemptions or life.resumes
    return (
        starts_without_reconciler(node) and node.active_bootstrap is not None and not has_run_before
    )

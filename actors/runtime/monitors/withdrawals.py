"""Takes back the queued jobs of a group that has reached its `max_failures`.

Such a job would start by itself, so the decider must assume that it runs.  Only its provider can
tell without a race whether it has begun.  If it has not, the provider reports that as its end.
"""

from collections.abc import Iterable, Sequence

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import life_of, starts_alone
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeId, NodeGroupId


class Withdrawals:
    """Asks the providers to withdraw starts.  Only the driver's thread may use it."""

    def __init__(self, view: DriverView, providers: Iterable[Provider]) -> None:
        self._view = view
        self._withdraw = by_kind(providers, lambda can: can.withdraw_start)
        self._halted: Sequence[NodeGroupId] = ()

    def look(self, touched: Iterable[LogicalNodeId], halted: Sequence[NodeGroupId]) -> None:
        """Withdraw the first starts of the `halted` groups.  Call this after each message."""
        is_unchanged = halted == self._halted
        self._halted = halted
        if not halted:
            return
        names = touched if is_unchanged else self._view.nodes()
        for node in filter(None, map(self._view.node, names)):
            record = node.record
            withdraw = self._withdraw.get(record.desired.provider)
            if withdraw and record.group_id in halted and _may_await_first_start(node):
                withdraw(AttemptIdentity(record.run_id, record.logical_node_id, node.attempt))


def _may_await_first_start(node: ManagedNode) -> bool:
    life = life_of(node)
    has_run_before = life.tries or life.returned or life.preemptions or life.resumes
    return starts_alone(node) and node.active_bootstrap is not None and not has_run_before

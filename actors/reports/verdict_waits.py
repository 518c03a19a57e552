"""Shows the services that wait for the embedding program to report them ready."""

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.decider import ClusterState
from cluster_reconciler.decider.orders.verdicts import awaits_ready_report
from cluster_reconciler.messages import WaitKind

NO_VERDICT = "the program has not called report_ready for it within join_timeout"


def with_report_ready_waits(status: ClusterStatus, state: ClusterState) -> ClusterStatus:
    """Show which nodes wait for the embedding program to call `report_ready`, and until when."""

    def with_wait(seen: NodeStatus) -> NodeStatus:
        """Show in a node's status that it waits for a call of `report_ready`, if it does."""
        node = state.nodes.get(seen.node)
        if node is None or node.progress is None or not awaits_ready_report(node):
            return seen
        what, until = "the program to call report_ready", node.progress.deadline
        return replace(seen, waits_for=what, until=until, wait_kind=WaitKind.VERDICT)

    return replace(status, nodes=tuple(map(with_wait, status.nodes)))

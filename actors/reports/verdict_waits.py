"""Shows the services that wait for the embedding program to report them ready."""

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.decider import ClusterState
from cluster_reconciler.decider.orders.verdicts import needs_verdict
from cluster_reconciler.messages import WaitKind

NO_VERDICT = "the program has not called report_ready for it within join_timeout"


def with_verdict_waits(status: ClusterStatus, state: ClusterState) -> ClusterStatus:
    """Show in the status which nodes wait for the program's verdict, and until when."""

    def shown(seen: NodeStatus) -> NodeStatus:
        node = state.nodes.get(seen.node)
        if node is None or node.progress is None or not needs_verdict(node):
            return seen
        what, until = "the program to call report_ready", node.progress.deadline
        return replace(seen, waits_for=what, until=until, wait_kind=WaitKind.VERDICT)

    return replace(status, nodes=tuple(map(shown, status.nodes)))

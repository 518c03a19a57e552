"""Judges the embedding program's verdicts about nodes, and its orders that name an attempt."""

from msgspec.structs import replace

from cluster_reconciler.decider.life import RUNNING, Life
from cluster_reconciler.decider.lives.results import are_results_still_valid
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import ManagedNode, is_live, life_of, lifecycle_of
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeObservation,
    OrderNodes,
    Refusal,
    ShapeError,
    SwactorJoined,
)
from cluster_reconciler.messages.lifecycle import Lifecycle


class ReadinessVerdicts:
    """Keeps a service's nodes in startup until the embedding program reports them ready."""

    def __init__(self) -> None:
        self._vouched: dict[LogicalNodeId, tuple[int, int]] = {}
        """The attempt and restart count of each node that is reported ready and has not joined."""

    def should_ignore_join(
        self, node: ManagedNode | None, attempt: int, news: NodeObservation
    ) -> bool:
        """Return whether the report `news` is a service's own claim to have started.

        Such a claim is ignored, because the embedding program decides when a service is ready.
        """
        if type(news) is not SwactorJoined or node is None or node.attempt != attempt:
            return False
        return not lifecycle_of(node).is_job

    def record_ready(self, node: ManagedNode, restarts: int) -> Refusal | None:
        """Remember that the embedding program has reported the node's current process ready.

        That report may arrive before the provider has confirmed the start.  Return why the report
        has no effect, if it has none.
        """
        if node.record.swactor is not None:
            return Refusal.NOTHING_NEW
        self._vouched[node.record.logical_node_id] = node.attempt, restarts
        return Refusal.NOT_APPLICABLE if lifecycle_of(node).is_job else None

    def pop_join_report(self, node: ManagedNode, restarts: int) -> SwactorJoined | None:
        """Return the message that lets a node finish its startup, if it was reported ready.

        This uses up the report that `record_ready` stored.  Return None if the node is not
        starting, or if there is no report about its current process.
        """
        name = node.record.logical_node_id
        if not awaits_ready_report(node) or self._vouched.pop(name, None) != (
            node.attempt,
            restarts,
        ):
            return None
        assert node.active_bootstrap is not None, "only a starting node needs a verdict"
        return SwactorJoined(node.active_bootstrap, f"{name}/{node.attempt}")


def is_request_stale(
    order: OrderNodes, node: ManagedNode | None, desired: ExpandedShape, restarts: int
) -> bool:
    """Return whether a request for one attempt of a node comes too late, as after a restart.

    Raises ShapeError unless the request `order` names exactly one node.
    """
    if len(order.names) != 1 or (node is None and order.names[0] in desired.members):
        raise ShapeError(
            "a request that specifies an attempt must name exactly one node, not a group"
        )
    if node is None or node.attempt != order.attempt or order.restarts not in {None, restarts}:
        return True
    name, life = node.record.logical_node_id, node.life or Life()
    if name not in desired.nodes or life.has_succeeded:
        return True
    if order.pruned:
        return life.number != order.life or not may_be_pruned(node, desired)
    if order.verb in {"stop", "cancel"} or (order.verb == "restart" and life.result):
        # These requests are still valid after the attempt has failed, because the caller might be
        # sending them in response to that failure.
        return False
    if order.verb == "ready" and life.has_run and life.is_setup:
        # Reject the "ready" report, because it is about a process that has ended.  The node is now
        # running its setup again.
        return True
    return not is_live(node) or (life.has_run and not life.runs)


def stale_request_code(order: OrderNodes, node: ManagedNode | None) -> Refusal:
    """Return in what way a request is too late, if `is_request_stale` says that it is."""
    if node is None:
        return Refusal.UNKNOWN_NODE
    return Refusal.ALREADY_ENDED if node.attempt == order.attempt else Refusal.OTHER_ATTEMPT


def may_be_pruned(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Return whether the node is a running, up-to-date trial that pruning is allowed to stop.

    A pruned trial that the user has started again is not pruned a second time.
    """
    name = node.record.logical_node_id
    if name not in desired.nodes or name in desired.shape.exempt:
        return False
    lifecycle = desired.nodes[name].boot.lifecycle or Lifecycle()
    if lifecycle.prune is None or not (is_live(node) and are_results_still_valid(node, desired)):
        return False
    return life_of(node).phase is RUNNING


def awaits_ready_report(node: ManagedNode) -> bool:
    """Return whether the node is a starting service that still has to be reported ready."""
    is_starting = node.active_bootstrap is not None and node.record.swactor is None
    is_command = node.life is None or node.life.phase is RUNNING
    return is_starting and is_command and is_live(node) and not lifecycle_of(node).is_job


def bind_restart_to_attempt(order: OrderNodes) -> OrderNodes:
    """Limit a restart request to the attempt or process that it names.

    A duplicate of the request then cannot stop the replacement.
    """
    names = tuple(map(LogicalNodeId, order.names))
    return replace(order, unfit=names if order.restarts is None else ())

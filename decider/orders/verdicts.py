"""Judges the embedding program's verdicts about nodes, and its orders that name an attempt."""

from msgspec.structs import replace

from cluster_reconciler.decider.life import RUNNING, Life
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import ManagedNode, is_live, life_of, lifecycle_of
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeObservation,
    OrderNodes,
    ShapeError,
    SwactorJoined,
)
from cluster_reconciler.messages.lifecycle import Lifecycle


class Verdicts:
    """Lets services join only once the embedding program has reported them ready."""

    def __init__(self) -> None:
        self._vouched: dict[LogicalNodeId, tuple[int, int]] = {}
        """The attempt and restart count of each node that is reported ready and has not joined."""

    def overrule(self, node: ManagedNode | None, news: NodeObservation) -> bool:
        """Return whether `news` is a service's own claim to have joined, which does not count."""
        return type(news) is SwactorJoined and node is not None and not lifecycle_of(node).is_job

    def vouch(self, node: ManagedNode, restarts: int) -> None:
        """Note that the node's present process is ready, although its start may be unconfirmed."""
        if node.record.swactor is None:
            self._vouched[node.record.logical_node_id] = node.attempt, restarts

    def take_join(self, node: ManagedNode, restarts: int) -> SwactorJoined | None:
        """Return the report that lets the node join, if it is starting and was reported ready."""
        name = node.record.logical_node_id
        if not needs_verdict(node) or self._vouched.pop(name, None) != (node.attempt, restarts):
            return None
        assert node.active_bootstrap is not None, "only a starting node needs a verdict"
        return SwactorJoined(node.active_bootstrap, f"{name}/{node.attempt}")


def is_late(
    order: OrderNodes, node: ManagedNode | None, desired: ExpandedShape, restarts: int
) -> bool:
    """Return whether the attempt that the order names is over.  Raises ShapeError for a group."""
    if len(order.names) != 1 or (node is None and order.names[0] in desired.members):
        raise ShapeError("an attempt belongs to one node; name that node, and no group")
    if node is None or node.attempt != order.attempt or order.restarts not in {None, restarts}:
        return True
    name, life = node.record.logical_node_id, node.life or Life()
    if name not in desired.nodes or life.has_succeeded:
        return True
    if order.pruned:
        return life.number != order.life or not may_be_pruned(node, desired)
    if order.verb in {"stop", "cancel"} or (order.verb == "restart" and life.result):
        return False  # These may be the answer to the attempt's failure.
    if order.verb == "ready" and life.has_run and life.is_setup:
        return True  # The process that is meant has made way for a new setup.
    return not is_live(node) or (life.has_run and not life.runs)


def may_be_pruned(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Return whether the node is a trial that runs, is meant to go on, and is not exempt."""
    name = node.record.logical_node_id
    if name not in desired.nodes or name in desired.shape.exempt:
        return False
    lifecycle = desired.nodes[name].boot.lifecycle or Lifecycle()
    if lifecycle.prune is None or not (is_live(node) and is_current(node, desired)):
        return False
    return life_of(node).phase is RUNNING


def needs_verdict(node: ManagedNode) -> bool:
    """Return whether the node is a service whose command is starting, and has not joined."""
    is_starting = node.active_bootstrap is not None and node.record.swactor is None
    is_command = node.life is None or node.life.phase is RUNNING
    return is_starting and is_command and is_live(node) and not lifecycle_of(node).is_job


def for_attempt(order: OrderNodes) -> OrderNodes:
    """Make a restart end the attempt or process that it names, so a repeat spares the next."""
    names = tuple(map(LogicalNodeId, order.names))
    return replace(order, unfit=names if order.restarts is None else ())

"""Defines the one form of the rules that change a node or the shape outside a plan.

Such a rule reads a `Situation` and returns a `Revision`, which the driver commits.  It changes
neither the state nor the shape itself, and calls no provider.
"""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.notices import ClusterNotice, NodeNotice, ShapeNotice
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import ClusterState, ManagedNode
from cluster_reconciler.messages import LogicalNodeId, NodeObserved, RetryPolicy


class Situation(NamedTuple):
    """The input of every rule: the cluster's state, the desired shape and the current time."""

    state: ClusterState
    desired: ExpandedShape
    now: datetime
    retry: RetryPolicy
    is_draining: bool = False
    """Whether the cluster is shutting down, and takes no further shape."""
    count_groups: Callable[[ClusterState, ExpandedShape, datetime], GroupCounts] = GroupCounts.of
    """The driver passes the planner's method, which counts only the nodes that have changed."""

    def groups(self) -> GroupCounts:
        """Return each group's node counts by condition, such as how many need a machine."""
        return self.count_groups(self.state, self.desired, self.now)

    def with_nodes(self, nodes: Iterable[ManagedNode]) -> Situation:
        """Return a copy in which `nodes` replace their namesakes.  The node table is copied too."""
        changed = {node.record.logical_node_id: node for node in nodes}
        state = replace(self.state, nodes=self.state.nodes | changed)
        return self._replace(state=state, count_groups=GroupCounts.of)


class NodeRevision(Struct, frozen=True, gc=False):
    """An update to one node's state that keeps its attempt, with an optional notice."""

    node: ManagedNode
    notice: NodeNotice | None = None
    """The notice for the user about the node, beyond the events of the change itself."""


class ShapeProposal(NamedTuple):
    """A validated shape that a rule proposes as the new desired shape.  See `orders/shapes.py`."""

    desired: ExpandedShape
    notices: Sequence[ShapeNotice]
    """The causes of the change."""
    pins_begun: bool = False
    """Whether the jobs that have begun keep their settings, as `apply --no-restart` asks."""


class Revision(NamedTuple):
    """A set of changes to the cluster's state or shape, which the decider returns to the driver.

    The driver commits them in the order of the fields.
    """

    state: ClusterState | None = None
    """The state with another account, backlog or the like.  Its `nodes` must be the same table."""
    desired: ExpandedShape | None = None
    """The shape to store as it is.  A rule whose new shape may affect other nodes uses `offer`."""
    arrivals: Sequence[ManagedNode] = ()
    """The jobs that have ended in an earlier start.  No action made them, so they have no events.
    """
    notices: Sequence[ClusterNotice] = ()
    nodes: Sequence[NodeRevision] = ()
    forgotten: Sequence[LogicalNodeId] = ()
    """The destroyed jobs that leave the state without an event, to run again from scratch."""
    costs: Sequence[tuple[LogicalNodeId, float | None]] = ()
    """The dollars to add to each node's cost."""
    replan: Iterable[LogicalNodeId] = ()
    """The nodes whose next step may have changed, although their own values have not."""
    reports: Sequence[NodeObserved] = ()
    """The reports that the driver sends itself, and folds like any other."""
    offer: ShapeProposal | None = None
    drains: bool = False
    """Whether the cluster shuts down."""
    needs_cycle: bool = False
    """Whether a further planning cycle must follow."""
    wake_at: datetime | None = None
    """When a policy must be asked again, even if no message arrives."""


UNCHANGED = Revision()

Rule = Callable[[Situation], Revision]


def revision_with_node(node: ManagedNode, state: ClusterState | None = None) -> Revision:
    """Return a set of changes that updates one node, and the rest of the state if that is given."""
    return Revision(state=state, nodes=(NodeRevision(node),))


def revision_with_shape(desired: ExpandedShape, notice: ShapeNotice) -> Revision:
    """Return a set of changes that only proposes a new shape, with `notice` as the reason."""
    return Revision(offer=ShapeProposal(desired, [notice]))

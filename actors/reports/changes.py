"""Reports on stopped nodes and on rolling updates, for the status and the events."""

from collections.abc import Collection, Iterator
from datetime import datetime

from msgspec import Struct

from cluster_reconciler.actors.reports.reasons import cause_of
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import (
    BeginDelete,
    ClusterState,
    EndLife,
    ExpandedShape,
    IncrementalReconciler,
    ReconcilePlan,
)
from cluster_reconciler.decider.addresses import awaited
from cluster_reconciler.decider.changes import (
    has_crashed_early,
    healthy_at,
    is_outdated,
    is_spared,
    trial_end,
    unavailable,
)
from cluster_reconciler.decider.steps import holds_nothing
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId

TRIES = 3
"""The number of consecutive failed provider calls for a node after which its group's rolling update
is reported as stalled.
"""


class Stall(Struct, frozen=True, gc=False):
    """A rolling update or restart of a group that cannot continue until `node` runs."""

    group: NodeGroupId
    node: LogicalNodeId
    cause: str
    is_stopped: bool = False
    """Whether the blocking node was stopped by the user, rather than failing."""

    def __str__(self) -> str:
        advice = "start it" if self.is_stopped else "correct the cause or undo the change"
        return (
            f"the change of {self.group} is stalled by {self.node}: {self.cause}; the nodes that "
            f"wait for their turn keep running; {advice}"
        )


class Changes:
    """The progress of a cluster's rolling updates and restarts at one moment."""

    def __init__(self, state: ClusterState, desired: ExpandedShape, now: datetime) -> None:
        self.spared = {
            node_id: group
            for node_id, group in desired.paced.items()
            if node_id in state.nodes and is_spared(state.nodes[node_id], state, desired)
        }
        self.waits: dict[NodeGroupId, str] = {}
        """For each group in a rolling update, a text that says what its old nodes must wait for
        before they are replaced.
        """
        self.stalled: tuple[Stall, ...] = ()
        down = unavailable(state, desired, now) if self.spared else {}
        for group in dict.fromkeys(self.spared.values()):
            self.waits[group] = "its turn to be replaced"
            if others := down.get(group):
                tried = all(trial_end(state.nodes.get(n), state, desired, now) for n in others)
                self.waits[group] += (
                    f": {listed(others)} must {'keep running' if tried else 'run first'}"
                )
                if stall := _stall(group, others, state, desired):
                    self.stalled += (stall,)
        self.warnings = (*map(str, self.stalled), *stopped_but_named(desired))


def on_trial(
    state: ClusterState, desired: ExpandedShape, now: datetime
) -> dict[LogicalNodeId, datetime]:
    """Return when each node that has just become ready reaches its group's `min_healthy_time`.

    Only a written time counts, so that `apply` returns as soon as ever for other groups.
    """
    groups = desired.min_healthy_time.items()
    times = {node_id: time for group, time in groups for node_id in desired.members[group]}
    ends = {}
    for node_id, time in times.items():
        node, spec = state.nodes.get(node_id), desired.nodes.get(node_id)
        if node is None or spec is None:
            continue
        if end := healthy_at(node, time, state, desired, now):
            ends[node_id] = end
    return ends


def stopped_but_named(desired: ExpandedShape) -> Iterator[str]:
    """Yield a warning for each stopped node whose address other nodes need."""
    for named in sorted(desired.named_by.keys() & desired.stopped.keys()):
        others = listed(list(dict.fromkeys(desired.named_by[named])))
        yield f"{named} is stopped, so {others} cannot start or restart until you start {named}"


def _stall(
    group: NodeGroupId, down: Collection[LogicalNodeId], state: ClusterState, desired: ExpandedShape
) -> Stall | None:
    """Return the reason why the group's rolling update is stuck, or None if it can continue.

    `down` lists the unavailable nodes.  The update is stuck if their number has reached
    `max_unavailable` and each of them is failing or blocked.
    """
    if len(down) < desired.max_unavailable.get(group, 1):
        return None
    troubles = []
    for node_id in down:
        if (trouble := _trouble(node_id, state, desired)) is None:
            return None
        troubles.append(trouble)
    node_id, cause = min(troubles)
    return Stall(group, node_id, cause, is_stopped=node_id in desired.stopped)


def _trouble(
    first: LogicalNodeId, state: ClusterState, desired: ExpandedShape
) -> tuple[LogicalNodeId, str] | None:
    """Find the root cause of why the node `first` is not running.

    A node may be waiting for another node's address, so this follows such dependencies, starting at
    `first`.  Return (node id, reason) for the first failing or stopped node on the way, or None if
    there is none.
    """
    way = [first]
    for node_id in way:
        if node_id in desired.stopped:
            return node_id, "it is stopped, and its address is needed"
        if node_id in state.nodes and node_id in desired.nodes:
            if named := awaited(state.nodes[node_id], state, desired):
                way += [other for other in named if other not in way]
            elif cause := _failure(node_id, state, desired):
                return node_id, cause
    return None


def _failure(node_id: LogicalNodeId, state: ClusterState, desired: ExpandedShape) -> str:
    node = state.nodes[node_id]
    record, retry = node.record, node.retry
    if record.ready:
        crashed = node.missing is None and has_crashed_early(node)
        return "it ended soon after its last start" if crashed else ""
    ended = retry.last_error == record.failed_reason or retry.last_error_attempt != node.attempt
    ended = ended or (node.life is not None and node.life.tries > 0)
    if is_outdated(node, state, desired) and (ended or holds_nothing(node)):
        return ""  # The outdated node's replacement may succeed.
    return cause_of(retry.last_error or "") if ended or retry.consecutive_failures >= TRIES else ""


class ChangeWarnings:
    """Produces warnings about stuck rolling updates, without repeating them in every planning
    cycle.

    An update is reported a second time only if it makes progress and then gets stuck again.
    """

    def __init__(self) -> None:
        self._desired: ExpandedShape | None = None
        self._stalled: set[NodeGroupId] = set()
        self._stopped: list[str] = []

    def after(
        self,
        plan: ReconcilePlan,
        planning: IncrementalReconciler,
        state: ClusterState,
        desired: ExpandedShape,
    ) -> list[str]:
        """Return any new warnings after a planning cycle.  Call this after every cycle.

        There are two kinds: a rolling update is stuck, or other nodes depend on a stopped node.
        """
        news = []
        if desired is not self._desired:
            known, self._stopped = self._stopped, list(stopped_but_named(desired))
            news = [text for text in self._stopped if text not in known]
            self._desired, self._stalled = desired, set()
        if not desired.paced:
            return news
        moved = {
            desired.paced[action.node]
            for action in plan.actions
            if (type(action) is BeginDelete or type(action) is EndLife) and action.in_turn
        }
        self._stalled -= moved
        for group, down in sorted(planning.changes_that_wait().items()):
            if group not in self._stalled and (stall := _stall(group, down, state, desired)):
                self._stalled.add(group)
                news.append(str(stall))
        return news

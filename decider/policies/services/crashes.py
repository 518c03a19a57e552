"""Ties a service's crashed node to its entry, and frees it once that has refused it."""

from datetime import datetime, timedelta
from itertools import takewhile

from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    is_in_scheduler_queue,
    is_turned_down,
    lacks_machine,
    tied_nodes,
)
from cluster_reconciler.decider.lives.failing_providers import has_own_failure
from cluster_reconciler.decider.policies.services.arrivals import requested_at
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.decider.state import (
    DESTROYED,
    Availability,
    Backlog,
    ManagedNode,
    TrackRecord,
    is_live,
    life_of,
)
from cluster_reconciler.decider.steps import due
from cluster_reconciler.messages import NodeGroupId

SILENCE_MAX = timedelta(minutes=10)
"""How long a crashed node waits for its entry, if that neither gives it a machine nor refuses."""


def _has_crashed(node: ManagedNode) -> bool:
    life = life_of(node)
    has_failed = life.end is not None and life.end.result is JobResult.FAILED
    return has_failed and has_own_failure(life)


def with_tie(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Tie a node to its entry from its crash until it has a machine on which it has not crashed."""
    life = life_of(new)
    if _has_crashed(new):
        if _has_crashed(old) or life.leaves:
            return new
        return replace(new, life=replace(life, goes_to=(new.record.desired.provider,)))
    if life.goes_to and not lacks_machine(new):
        return replace(new, life=replace(life, goes_to=()))
    return new


def free_refused_nodes(situation: Situation) -> Revision:
    """Let the crashed nodes that their own entries have refused go to the other entries."""
    desired = situation.desired
    backlogs = {}
    nodes: list[NodeRevision] = []
    moments: list[datetime] = []
    for name in desired.provider_lists:
        if desired.lives[name].boot.is_job:
            continue
        ties = _Ties(name, situation)
        nodes += ties.freed
        moments += ties.moments
        if ties.freed:
            old = situation.state.backlogs.get(name, Backlog())
            backlogs[name] = replace(old, since=min(old.since or situation.now, *ties.waits_since))
    if not (nodes or moments):
        return UNCHANGED
    state = replace(situation.state, backlogs=situation.state.backlogs | backlogs)
    return Revision(state=state, nodes=nodes, wake_at=min(moments, default=None))


class _Ties:
    """Finds the crashed nodes of a service that their entries have refused, and sets them free.

    A tied node restarts as on its provider alone: it keeps its place, and its wait opens no entry.
    Once free it queues like any other, and the time since its request counts as waiting.
    """

    def __init__(self, name: NodeGroupId, situation: Situation) -> None:
        self._situation = situation
        self._entries = situation.desired.provider_lists[name]
        self.freed: list[NodeRevision] = []
        self.waits_since: list[datetime] = []
        """Since when each of the freed nodes counts as waiting."""
        self.moments: list[datetime] = []
        """When the other nodes are freed, unless they get a machine."""
        for node in tied_nodes(name, situation.state, situation.desired):
            if lacks_machine(node):
                self._follow_request(node)
            elif node.record.stage is DESTROYED and not self._keeps_place(node):
                self._free(node, situation.now)

    def _keeps_place(self, node: ManagedNode) -> bool:
        desired = self._situation.desired
        spec = node.record.desired
        entry = self._entries.get(spec.provider)
        if entry is None or spec.provider in desired.out_of_budget:
            return False
        if self._may_save_a_rental(node):
            return False
        slotted = self._situation.groups().slotted[spec.group_id]
        held = (self._situation.state.nodes[other].record.desired.provider for other in slotted)
        return entry.parallel is None or [*held].count(spec.provider) < entry.parallel

    def _may_save_a_rental(self, node: ManagedNode) -> bool:
        """Return whether the node would rent again now, although an earlier entry is open.

        If that has no room, its own entry comes next.  But a paused one would be passed over.
        """
        provider = node.record.desired.provider
        backlog = self._situation.state.backlogs.get(node.record.group_id, Backlog())
        record = backlog.records.get(provider, TrackRecord())
        is_due = due(life_of(node).next_at, self._situation.now)
        if not (is_due and record.is_paid) or record.set_aside_until:
            return False
        earlier = takewhile(provider.__ne__, backlog.entries)
        return any(backlog.entries[name].availability is Availability.OPEN for name in earlier)

    def _follow_request(self, node: ManagedNode) -> None:
        since = requested_at(node)
        refused_at = later(since, self._patience(node))
        if refused_at <= self._situation.now:
            self._free(node, since)
        else:
            self.moments.append(refused_at)

    def _patience(self, node: ManagedNode) -> timedelta:
        """Return how long after its request the node counts as refused."""
        if not is_live(node) or is_turned_down(node):
            return timedelta(0)
        # Even an idle scheduler takes its time, so the node must serve a later entry's wait itself.
        least = ANSWER_TIME if is_in_scheduler_queue(node) else SILENCE_MAX
        following = takewhile(node.record.desired.provider.__ne__, reversed([*self._entries]))
        return max(least, min((self._entries[name].wait for name in following), default=least))

    def _free(self, node: ManagedNode, since: datetime) -> None:
        if entry := self._entries.get(node.record.desired.provider):
            since = min(since, self._situation.now - entry.wait)  # As after a lost machine.
        life = replace(life_of(node), goes_to=(), arrived_at=None)
        self.freed.append(NodeRevision(replace(node, life=life)))
        self.waits_since.append(since)

"""Sends a service's node that keeps failing on its provider to one with `failover`.

A node moves only at the moment of a false start, so failover never stops a running command.  Three
limits keep a command that fails everywhere cheap:

- A provider takes only `STRIKES` nodes, until one has lasted there.
- Each node gets `STRIKES` starts there.
- A node that has used up those starts goes back, and is not taken again.

A node that keeps failing is never stable enough for `departures.py`, so it also moves back from
here: after its `stay`, once an earlier provider reports capacity.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta
from itertools import takewhile

from msgspec.structs import replace

from cluster_reconciler.decider.folding.failures import is_rental
from cluster_reconciler.decider.life import FalseStarts, StartOutcome
from cluster_reconciler.decider.lives.entries import is_tied_to_provider, target_provider
from cluster_reconciler.decider.lives.failing_providers import keeps_failing_on
from cluster_reconciler.decider.lives.groups import needs_another_machine
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.notices import KeepsFailing
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.policies.services.arrivals import arrived_at
from cluster_reconciler.decider.policies.services.crashes import (
    has_crashed,
    has_lost_command,
    is_failing_over,
)
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import NodeRevision
from cluster_reconciler.decider.state import (
    Backlog,
    ClusterState,
    ManagedNode,
    TrackRecord,
    counts_against_parallel,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ProviderKind, Room
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.provider_lists import FailoverStatus

FAILOVER_RETRY_INTERVAL = timedelta(minutes=10)
"""The least time between two failovers of a node to the same provider, which may be sold out."""
FAILOVER_RETRY_INTERVAL_MAX = timedelta(days=1)


def _retry_interval(node: ManagedNode, room: Room | None, refused_for: timedelta) -> timedelta:
    """Return how long the node waits before it asks a provider that has refused it again.

    A node releases its machine before it asks.  If it could have kept a rented machine, each
    refusal costs a new rental, so the interval doubles unless the provider reports capacity.
    """
    keeps_rental = (
        is_rental(node) and has_crashed(node) and not needs_another_machine(node, life_of(node))
    )
    if room is Room.FREE or not keeps_rental:
        return FAILOVER_RETRY_INTERVAL
    return min(FAILOVER_RETRY_INTERVAL + refused_for, FAILOVER_RETRY_INTERVAL_MAX)


def _count_early_failures(node: ManagedNode, provider: ProviderKind) -> int:
    """Return how often the node has failed on this provider soon after starting."""
    starts = life_of(node).false_starts_on(provider)
    return starts.count if starts else 0


class _NodeCounts:
    """Counts a service's nodes by provider."""

    def __init__(self, nodes: Iterable[ManagedNode]) -> None:
        self.held = Counter[ProviderKind]()
        """The nodes that count against the provider's `parallel`."""
        self.lasted = Counter[ProviderKind]()
        self.tried = Counter[ProviderKind]()
        """The nodes that have failed on the provider, or have failed over to it."""
        self.failing = 0
        """How many nodes keep failing where they are."""
        for node in nodes:
            self.add(node, 1)

    def add(self, node: ManagedNode, count: int) -> None:
        """Include the node in the counts if `count` is 1, or take it out if `count` is -1."""
        life = life_of(node)
        if counts_against_parallel(node) or is_tied_to_provider(node):
            self.held[target_provider(node)] += count
        if life.start_outcome is StartOutcome.LASTED:
            self.lasted[node.record.desired.provider] += count
        if keeps_failing_on(node, target_provider(node)):
            self.failing += count
        for starts in life.false_starts:
            self.tried[starts.provider] += count


class ServiceFailover:
    """Decides where the failing nodes of one service go.  Use one instance for each cycle."""

    def __init__(self, name: NodeGroupId, state: ClusterState, desired: ExpandedShape) -> None:
        self._entries = desired.lives[name].providers
        self._out_of_budget = desired.out_of_budget
        self._backlog = state.backlogs.get(name, Backlog())
        wanted = (node for node in desired.members[name] if node in desired.nodes)
        self._nodes = {node: state.nodes[node] for node in wanted if node in state.nodes}
        self._cached_counts: _NodeCounts | None = None

    @property
    def _node_counts(self) -> _NodeCounts:
        """Return the numbers of the service's nodes per provider, computed on first use."""
        if self._cached_counts is None:
            self._cached_counts = _NodeCounts(self.nodes)
        return self._cached_counts

    @property
    def nodes(self) -> list[ManagedNode]:
        """Return the service's wanted nodes, updated with the failovers chosen in this cycle."""
        return [*self._nodes.values()]

    def choose_next_provider(self, node: ManagedNode, now: datetime) -> NodeRevision:
        """Choose the next provider of a node that has just failed soon after its start."""
        revision = self._fail_over_or_stay(node, now)
        # Update the counts now, so that the next node sees that this node has taken a slot.
        name = node.record.logical_node_id
        self._node_counts.add(self._nodes[name], -1)
        self._node_counts.add(revision.node, 1)
        self._nodes[name] = revision.node
        return revision

    def providers_to_watch(self, now: datetime) -> dict[ProviderKind, LogicalNodeId]:
        """Return the providers to check for capacity, each with a node that would move there."""
        watched: dict[ProviderKind, LogicalNodeId] = {}
        for name, node in self._nodes.items():
            counts = life_of(node).false_starts
            if counts and keeps_failing_on(node, node.record.desired.provider):
                refused = (one.provider for one in counts if one.sent_at and one.count < STRIKES)
                watched |= dict.fromkeys((*refused, *self._targets_after_stay(node, now)), name)
        listed = (entry.provider for entry in self._entries)
        return {provider: watched[provider] for provider in listed if provider in watched}

    def _fail_over_or_stay(self, node: ManagedNode, now: datetime) -> NodeRevision:
        """Return the failed node, marked to move to another provider if it should."""
        here = node.record.desired.provider
        life = life_of(node)
        if not keeps_failing_on(node, here):
            # Do not fail over yet, because the node has not failed often enough here.  If it came
            # here by failover, restrict it to this provider, as a crash does.  Otherwise it would
            # return to the provider on which it kept failing.  A node that has lost only its
            # command may keep its machine.
            if is_failing_over(node) and not has_crashed(node):
                life = replace(life, goes_to=(here,), leaves=not has_lost_command(node))
            return NodeRevision(replace(node, life=life))
        if target := self._next_failover_provider(node, now):
            starts = life.false_starts_on(target) or FalseStarts(target, now)
            node = replace(node, life=life.with_false_starts(replace(starts, sent_at=now)))
        elif not (
            target := self._failback_provider(node, now)
            or self._earlier_provider_with_capacity(node, now)
        ):
            return NodeRevision(node)
        return NodeRevision(_send_to_provider(node, target), KeepsFailing(here, target))

    def _next_failover_provider(self, node: ManagedNode, now: datetime) -> ProviderKind | None:
        """Return the provider to which the node should fail over now, or None.

        Prefer the first one that it has not been sent to, and otherwise the one tried longest ago.
        """
        life = life_of(node)
        fails_since = min(starts.since for starts in life.false_starts)
        asked_at = {}
        for entry in self._providers_with_starts_left(node):
            is_open = later(fails_since, entry.wait) <= now and self._has_free_slot(entry, now)
            if not (is_open and self._accepts_failover(entry, node)):
                continue
            starts = life.false_starts_on(entry.provider)
            if starts is None or starts.sent_at is None:
                return entry.provider
            room = self._backlog.seen.get(entry.provider)
            interval = _retry_interval(node, room, refused_for=starts.sent_at - starts.since)
            if later(starts.sent_at, interval) <= now and room is not Room.FULL:
                asked_at[entry.provider] = starts.sent_at
        return min(asked_at, key=asked_at.__getitem__, default=None)

    def _failback_provider(self, node: ManagedNode, now: datetime) -> ProviderKind | None:
        """Return the provider to go back to, if the node keeps failing even after a failover.

        The node tries to go back only once, because after each refusal it would have to rent again.
        """
        here = node.record.desired.provider
        has_key = any(entry.failover for entry in self._entries if entry.provider == here)
        if not has_key or _count_early_failures(node, here) > STRIKES:
            return None
        earlier = [*takewhile(lambda entry: entry.provider != here, self._entries)]
        origins = [entry for entry in earlier if keeps_failing_on(node, entry.provider)]
        origins = origins or earlier[:1]
        return next((entry.provider for entry in origins if self._has_free_slot(entry, now)), None)

    def _earlier_provider_with_capacity(
        self, node: ManagedNode, now: datetime
    ) -> ProviderKind | None:
        """Return the first provider with free capacity that the failing node may move back to."""
        targets = self._targets_after_stay(node, now)
        return next((one for one in targets if self._backlog.seen.get(one) is Room.FREE), None)

    def _targets_after_stay(self, node: ManagedNode, now: datetime) -> list[ProviderKind]:
        """Return the earlier providers to which the failing node may move back by now."""
        here = node.record.desired.provider
        source = next((entry for entry in self._entries if entry.provider == here), None)
        if source is None or not source.stay or now < later(arrived_at(node), source.stay):
            return []
        # If only this node is failing, let the healthy nodes move back first.  If it went first and
        # failed again, the earlier provider would look broken, and no healthy node would follow.
        with_stay = sum(
            self._node_counts.held[entry.provider] for entry in self._entries if entry.stay
        )
        if self._node_counts.failing <= 1 < with_stay:
            return []
        earlier = takewhile(lambda entry: entry is not source, self._entries)
        funded = (entry for entry in earlier if entry.provider not in self._out_of_budget)
        return [e.provider for e in funded if e.wait <= source.wait and self._has_free_slot(e, now)]

    def _providers_with_starts_left(self, node: ManagedNode) -> list[ListedProvider]:
        """Return the providers that the budget allows, except where the node keeps failing."""
        funded = (entry for entry in self._entries if entry.provider not in self._out_of_budget)
        return [entry for entry in funded if not keeps_failing_on(node, entry.provider)]

    def _accepts_failover(self, entry: ListedProvider, node: ManagedNode) -> bool:
        """Return whether the node may fail over to this provider.

        The provider must have `failover`.  It accepts only `STRIKES` different nodes until one of
        them runs stably there.
        """
        provider = entry.provider
        if not entry.failover or life_of(node).false_starts_on(provider):
            return entry.failover
        return self._node_counts.lasted[provider] > 0 or self._node_counts.tried[provider] < STRIKES

    def _has_free_slot(self, entry: ListedProvider, now: datetime) -> bool:
        """Return whether the provider is neither paused nor at its `parallel`."""
        record = self._backlog.records.get(entry.provider, TrackRecord())
        held = self._node_counts.held[entry.provider]
        is_below_limit = entry.parallel is None or held < entry.parallel
        return is_below_limit and (record.set_aside_until or now) <= now

    def failover_status_of(self, node: ManagedNode) -> FailoverStatus | None:
        """Say where the node keeps failing, and which providers may take it."""
        providers = (entry.provider for entry in self._entries)
        failed_on = tuple(provider for provider in providers if keeps_failing_on(node, provider))
        if not failed_on:
            return None
        if node.record.desired.provider not in failed_on:
            return FailoverStatus(failed_on)
        untried = self._providers_with_starts_left(node)
        if awaits := tuple(
            entry.provider for entry in untried if self._accepts_failover(entry, node)
        ):
            return FailoverStatus(failed_on, awaits)
        return FailoverStatus(
            failed_on,
            needs_key_on=tuple(entry.provider for entry in untried if not entry.failover),
            capped_on=tuple(entry.provider for entry in untried if entry.failover),
        )


def _send_to_provider(node: ManagedNode, provider: ProviderKind) -> ManagedNode:
    """Return the node, marked to leave its machine and to request the next one from `provider`."""
    return replace(node, life=replace(life_of(node), leaves=True, goes_to=(provider,)))

"""Pauses the entries that give a service unusable machines."""

from collections.abc import Collection
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.folding.failures import RENTAL_PAUSE
from cluster_reconciler.decider.lives.entries import with_answer
from cluster_reconciler.decider.lives.failing_providers import has_own_failure
from cluster_reconciler.decider.notices import NoEntryLeft
from cluster_reconciler.decider.policies.services.arrivals import requested_at, with_arrival
from cluster_reconciler.decider.policies.services.crashes import with_tie
from cluster_reconciler.decider.policies.services.repairs import with_turn_kept
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import NodeRevision, Situation
from cluster_reconciler.decider.state import (
    SET_ASIDE,
    Backlog,
    ManagedNode,
    TrackRecord,
    is_asked_to_restart,
    life_of,
)
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    NodeObservation,
    ProviderKind,
)
from cluster_reconciler.messages.money import RENTALS_MAX


class Pauses:
    """Pauses the entries that give a service unusable machines, for `RENTAL_PAUSE` at a time.

    On one provider the node itself would pause.  Here it goes on to the other entries.
    """

    def __init__(self) -> None:
        self._until: dict[str, datetime] = {}
        """When each paused entry gets a single node.  It stays here until a machine works."""
        self._latest: LogicalNodeId | None = None
        """The node whose machine has begun a pause since the last cycle."""
        self._restarted: set[NodeAttemptId] = set()
        """The attempts whose requested restart has already ended the pauses."""

    def fold(self, situation: Situation, node: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the node with `news` folded in, and note what that says about its provider."""
        provider = node.record.desired.provider
        if provider in self._until or node.failed_rentals >= RENTALS_MAX - 1:
            excused = fold_fairly(situation, replace(node, failed_rentals=0), news)
            if excused.failed_rentals:
                self._until[provider] = later(situation.now, RENTAL_PAUSE)
                self._latest = node.record.logical_node_id
                return replace(excused, failed_rentals=0)
        folded = with_answer(fold_fairly(situation, node, news), news)
        if _has_shown_use(folded) and not _has_shown_use(node) and _is_new(node, self._until):
            del self._until[provider]
        return with_arrival(with_tie(node, with_turn_kept(node, folded)), situation.now)

    def resume(self, providers: Collection[str]) -> None:
        """End the pauses of these providers."""
        self._until = {name: at for name, at in self._until.items() if name not in providers}

    def follow_restarts(self, name: NodeGroupId, situation: Situation) -> None:
        """End all pauses when the user restarts a node that does not run, as on one provider."""
        shape = situation.desired.shape
        nodes = filter(None, map(situation.state.nodes.get, shape.restarts))
        down = (node for node in nodes if node.record.group_id == name and not node.record.ready)
        asked = {node.attempt for node in down if is_asked_to_restart(node, shape)}
        if not asked <= self._restarted:
            self._until = {}
        self._restarted = asked

    def alarms(self, backlog: Backlog, situation: Situation) -> list[NodeRevision]:
        """Return a notice for the node whose machine has just paused the last entry, if any."""
        node = situation.state.nodes.get(self._latest) if self._latest else None
        self._latest = None
        if node is None or any(e.availability not in SET_ASIDE for e in backlog.entries.values()):
            return []
        return [NodeRevision(node, NoEntryLeft(node.record.logical_node_id))]

    def record(self, provider: ProviderKind, *, is_paid: bool) -> TrackRecord:
        """Sum the provider up.  It counts as having had a success, since none can come."""
        until = self._until.get(provider)
        return TrackRecord(has_success=True, is_paid=is_paid, set_aside_until=until)


def _has_shown_use(node: ManagedNode) -> bool:
    """Return whether the command runs on the node's machine, or has crashed there by itself."""
    life = life_of(node)
    return node.record.ready or (has_own_failure(life) and not life.is_misplaced)


def _is_new(node: ManagedNode, pauses: dict[str, datetime]) -> bool:
    """Return whether the node's provider is paused, and the node has come since that ran out."""
    until = pauses.get(node.record.desired.provider)
    return until is not None and requested_at(node) >= until

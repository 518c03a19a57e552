"""Pauses the providers that give a service unusable machines, for `RENTAL_PAUSE` at a time.

With a single provider, the node itself would pause.  With a list, the node goes on to the other
providers.  The pauses are in `ClusterState.provider_faults`.
"""

from msgspec.structs import replace

from cluster_reconciler.decider.folding.failures import RENTAL_PAUSE
from cluster_reconciler.decider.lives.entries import with_queue_state
from cluster_reconciler.decider.lives.failing_providers import has_failed_by_itself
from cluster_reconciler.decider.losses import apply_report_with_try_refund
from cluster_reconciler.decider.notices import NoEntryLeft
from cluster_reconciler.decider.policies.services.arrivals import requested_at, with_arrival_time
from cluster_reconciler.decider.policies.services.crashes import update_provider_tie
from cluster_reconciler.decider.policies.services.repairs import keep_repair_slot
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import (
    NodeRevision,
    Revision,
    Situation,
    revision_with_node,
)
from cluster_reconciler.decider.state import (
    SET_ASIDE,
    Backlog,
    ManagedNode,
    ProviderFaults,
    TrackRecord,
    is_asked_to_restart,
    life_of,
)
from cluster_reconciler.messages import NodeGroupId, NodeObservation, ProviderKind
from cluster_reconciler.messages.money import RENTALS_MAX


def apply_observation(situation: Situation, node: ManagedNode, news: NodeObservation) -> Revision:
    """Apply the report `news` to a service's node, and pause or resume the node's provider."""
    state = situation.state
    group = node.record.group_id
    provider = node.record.desired.provider
    faults = state.faults_of(group)
    until = faults.paused_until.get(provider)
    if until is not None or node.failed_rentals >= RENTALS_MAX - 1:
        excused = apply_report_with_try_refund(situation, replace(node, failed_rentals=0), news)
        if excused.failed_rentals:
            pauses = faults.paused_until | {provider: later(situation.now, RENTAL_PAUSE)}
            faults = replace(faults, paused_until=pauses, paused_by=node.record.logical_node_id)
            return revision_with_node(
                replace(excused, failed_rentals=0), state.with_faults(group, faults)
            )
    folded = with_queue_state(apply_report_with_try_refund(situation, node, news), news)
    came_after_pause = until is not None and requested_at(node) >= until
    if (
        came_after_pause
        and _machine_is_known_to_work(folded)
        and not _machine_is_known_to_work(node)
    ):
        pauses = {name: at for name, at in faults.paused_until.items() if name != provider}
        state = state.with_faults(group, replace(faults, paused_until=pauses))
    folded = with_arrival_time(
        update_provider_tie(node, keep_repair_slot(node, folded)), situation.now
    )
    return revision_with_node(folded, state)


def unpause_providers_on_restart(
    faults: ProviderFaults, name: NodeGroupId, situation: Situation
) -> ProviderFaults:
    """Let a service use its paused providers again when the user restarts a node that is down.

    A provider is paused, and gets no nodes for a while, after it has supplied unusable machines.
    `faults` holds the pauses of the service `name`, and an updated copy is returned.
    """
    shape = situation.desired.shape
    nodes = filter(None, map(situation.state.nodes.get, shape.restarts))
    down = (node for node in nodes if node.record.group_id == name and not node.record.ready)
    asked = frozenset(node.attempt for node in down if is_asked_to_restart(node, shape))
    pauses = faults.paused_until if asked <= faults.restarts_seen else {}
    return replace(faults, paused_until=pauses, restarts_seen=asked)


def last_provider_paused_notices(
    faults: ProviderFaults, backlog: Backlog, situation: Situation
) -> list[NodeRevision]:
    """Return a notice if a service has just had to pause its last usable provider, or else [].

    The notice is attached to the node whose unusable machine caused that pause.
    """
    node = situation.state.nodes.get(faults.paused_by) if faults.paused_by else None
    if node is None or any(e.availability not in SET_ASIDE for e in backlog.entries.values()):
        return []
    return [NodeRevision(node, NoEntryLeft(node.record.logical_node_id))]


def service_track_record(
    provider: ProviderKind, faults: ProviderFaults, *, is_paid: bool
) -> TrackRecord:
    """Return a provider's status for a service: whether it charges, and until when it is paused.

    `has_success` is always True, because a service never finishes and so could never earn it.
    """
    until = faults.paused_until.get(provider)
    return TrackRecord(has_success=True, is_paid=is_paid, set_aside_until=until)


def _machine_is_known_to_work(node: ManagedNode) -> bool:
    """Return whether the command runs on the node's machine, or has crashed there by itself."""
    life = life_of(node)
    return node.record.ready or (has_failed_by_itself(life) and not life.had_unfit_machine)

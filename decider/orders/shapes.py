"""Decides whether a new shape is accepted, and what it does to the nodes that exist.

A rule that wants another shape returns a `ShapeOffer`.  The driver accepts it in the steps
`with_pins`, `take_in`, `ListPolicy.resume` for the providers that it has edited, and `switch`.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.decider import transitions
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.gathering import after_change
from cluster_reconciler.decider.lives.overtaken import marked, overtaken, unpruned
from cluster_reconciler.decider.lives.pins import due_latest_code, repinned
from cluster_reconciler.decider.notices import JobOvertaken, ShapeNotice, ShapeWanted
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.revision import (
    UNCHANGED,
    NodeRevision,
    Revision,
    ShapeOffer,
    Situation,
)
from cluster_reconciler.decider.state import ManagedNode
from cluster_reconciler.decider.stop_order import with_wait_limit
from cluster_reconciler.messages import (
    NEXT_GENERATION,
    ClusterShape,
    ContentChanged,
    GenerationRegressed,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
    NodeGroupId,
    RunMismatch,
    ShapeError,
    ShapeRefused,
)
from cluster_reconciler.messages.matrix import Rows

EarlierSuccess = tuple[LogicalNodeSpec, Life, float | None]
"""The spec, final state and cost of a job that an earlier run has done."""

_AUTOMATIC = "or in Python pass msgspec.structs.replace(shape, generation=messages.NEXT_GENERATION)"


# -- a caller's shape -----------------------------------------------------------------------------


def offer(
    situation: Situation,
    shape: ClusterShape,
    providers: Collection[str] | None,
    returning: Mapping[NodeGroupId, Rows],
    *,
    pins_begun: bool = False,
) -> Revision:
    """Offer a caller's shape, unless it is the present one.  Raises ShapeRefused.

    `returning` has the numbered rows of earlier groups.  One that the shape adds again keeps the
    numbers of its tasks.
    """
    if situation.is_draining:
        raise ShapeRefused("the cluster is stopping: it takes no new shape")
    known = situation.desired
    rows = {group: rows for group, rows in returning.items() if group in shape.group_ids()}
    if rows:
        known = replace(known, shape=replace(known.shape, rows=rows | known.shape.rows))
    offered = accepted_offer(shape, known, providers)
    if offered is None:
        return UNCHANGED
    return Revision(offer=ShapeOffer(offered, [ShapeWanted(offered.shape)], pins_begun))


def refuse_unknown_providers(shape: ClusterShape, known: Collection[str]) -> None:
    """Raise ShapeError if a group asks for a provider that is not in `known`."""
    for group in shape.on_each_provider():
        if group.provider not in known:
            raise ShapeError(
                f"group {group.group_id!r} asks for provider {group.provider!r}, "
                f"this cluster has {', '.join(sorted(known)) or 'none'}"
            )


def accepted_offer(
    shape: ClusterShape, desired: ExpandedShape, providers: Collection[str] | None
) -> ExpandedShape | None:
    """Check that the cluster may switch from its current shape, `desired`, to the new `shape`.

    Return the new shape with its groups expanded into individual nodes, or None if nothing would
    change.  Groups may use only the providers named in `providers`, unless that is None.  Raises
    ShapeRefused if a check fails.
    """
    accepted = desired.shape
    if not isinstance(shape, ClusterShape):
        raise ShapeError(f"expected a ClusterShape, found {type(shape).__name__}")
    if shape.run_id != accepted.run_id:
        raise RunMismatch(f"the shape is of run {shape.run_id}, this is run {accepted.run_id}")
    if not isinstance(shape.generation, int):
        raise ShapeError(f"generation must be a whole number, found {shape.generation!r}")
    shape = shape.with_orders_of(accepted)
    if shape.generation == NEXT_GENERATION:
        shape = _counted_up(shape, accepted)
    if shape.generation < accepted.generation:
        raise GenerationRegressed(
            f"the shape has generation {shape.generation}, "
            f"generation {accepted.generation} is accepted already; count it up, {_AUTOMATIC}"
        )
    offered = expand_shape(shape, desired)
    if providers is not None:
        refuse_unknown_providers(offered.shape, providers)
    if offered.shape == accepted:
        return None
    if offered.shape.generation == accepted.generation:
        raise ContentChanged(
            f"the shape differs from the accepted one of the same generation "
            f"{accepted.generation}; count the generation up with every change, {_AUTOMATIC}"
        )
    return offered


def _counted_up(shape: ClusterShape, accepted: ClusterShape) -> ClusterShape:
    """Return the new `shape` with a generation (version number) assigned.

    `accepted` is the shape now in use.  Its generation is increased by one if anything has changed,
    and is reused otherwise.
    """
    same = replace(shape, generation=accepted.generation).canonical()
    return same if same == accepted else replace(same, generation=accepted.generation + 1)


# -- accepting an offer ---------------------------------------------------------------------------


def with_pins(situation: Situation, offer: ShapeOffer) -> ExpandedShape:
    """Return the offered shape with the jobs that keep their settings, and with the pruned trials
    that run again.  Raises ShapeError.
    """
    state = situation.state
    old = situation.desired
    new = repinned(state.nodes, old, offer.desired, pins_begun=offer.pins_begun, rules=state.rules)
    return unpruned(state.nodes, old, new, pins_begun=offer.pins_begun)


def sparing_pins(forgetting: Revision, desired: ExpandedShape) -> Revision:
    """Let the pinned tasks remember where they have failed, since the edit does not reach them."""
    pinned = desired.pinned_entries
    others = [each for each in forgetting.nodes if each.node.record.logical_node_id not in pinned]
    return forgetting._replace(nodes=others)


def take_in(
    situation: Situation, successes: Iterable[EarlierSuccess], known: Container[LogicalNodeId]
) -> Revision:
    """Add the earlier successes of the nodes in `known` to the state, as finished jobs."""
    state = situation.state
    attempt = state.next_attempt_id
    arrivals: dict[LogicalNodeId, ManagedNode] = {}
    costs = []
    for spec, life, cost in successes:
        name = spec.logical_node_id
        if name not in known or name in state.nodes or name in arrivals:
            continue
        arrivals[name] = transitions.ended_node(attempt, spec, life, situation.now, situation.retry)
        costs.append((name, cost))
        attempt = NodeAttemptId(attempt + 1)
    state = replace(state, next_attempt_id=attempt)
    return Revision(state=state, arrivals=[*arrivals.values()], costs=costs)


def switch(situation: Situation, desired: ExpandedShape, causes: Sequence[ShapeNotice]) -> Revision:
    """Make `desired` the shape, and mark the jobs that must run again because of it."""
    nodes = situation.state.nodes
    revision = grow(situation, desired)
    renewed = {change.node.record.logical_node_id: change.node for change in revision.nodes}
    repeated = []
    for name in overtaken(nodes, situation.desired, desired):
        node = renewed.get(name, nodes[name])
        renewed[name] = replace(node, life=marked(node.life))
        repeated.append(NodeRevision(renewed[name], JobOvertaken()))
    # A trial that the user starts again is exempt, and continues.
    trials = situation.desired.shape.pruned.keys() - {*desired.shape.pruned, *desired.shape.exempt}
    for name in sorted(trials & desired.nodes.keys()):
        if (trial := renewed.get(name) or nodes.get(name)) and trial.life:
            life = replace(trial.life, is_overtaken=True, is_discarded=True)
            repeated.append(NodeRevision(replace(trial, life=life)))
    return revision._replace(notices=causes, nodes=[*revision.nodes, *repeated])


def grow(situation: Situation, desired: ExpandedShape) -> Revision:
    """Make `desired` the shape, with the changes that even a mere new row needs."""
    state = situation.state
    old = situation.desired
    renewed = []
    for name in due_latest_code(state.nodes, old, desired):
        node = state.nodes[name]
        if state.rules.renews_returning_code and node.life and node.life.code:
            renewed.append(NodeRevision(replace(node, life=replace(node.life, renews_code=True))))
    if state.gatherings:
        state = replace(state, gatherings=after_change(state.gatherings, old.shape, desired.shape))
    return Revision(state=state, desired=desired, nodes=renewed, needs_cycle=True)


# -- other changes of the shape -------------------------------------------------------------------


def remember_rows(situation: Situation, rows: dict[NodeGroupId, Rows]) -> Revision:
    """Give the shape the numbered rows of earlier runs, so that a returning row keeps its node."""
    desired = situation.desired
    return Revision(desired=expand_shape(desired.shape.with_rows(rows), desired), needs_cycle=True)


def limit_stop_order(situation: Situation, wait: timedelta) -> Revision:
    """Let the nodes of a shutdown wait at most this long for those that must stop before them."""
    return Revision(state=with_wait_limit(situation.state, wait, situation.now), needs_cycle=True)


def drain(situation: Situation) -> Revision:
    """Offer the next generation of the shape, without any node."""
    shape = situation.desired.shape
    if not shape.groups:
        return UNCHANGED
    return offer(situation, replace(shape, generation=shape.generation + 1, groups=()), None, {})

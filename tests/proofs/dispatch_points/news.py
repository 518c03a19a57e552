"""Faults of what reaches the driver beside its answers: cycles and deadlines that are lost or come
twice, shapes that change, nodes that are lost, and what sessions do and say."""

from itertools import product

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.messages import OperationKind as Kind
from tests.proofs.dispatch_points import costs
from tests.proofs.dispatch_points.planting import Fault, Where, at_dispatch, tells
from tests.proofs.dispatch_points.scenarios import nodes
from tests.proofs.dispatch_points.world import POLICY, RUN, TICK, Grant

TICKED = Grant(seconds=2 * TICK)
"""The safety tick makes good what is lost; the second one at the latest, since at the first a queued
cycle may still be on its way."""
ONCE_MORE = Grant(attempts=1, machines=1, seconds=costs.LOOKS)
"""A node that was unwanted, or wanted otherwise, comes back as one new attempt."""
TWICE_MORE = Grant(attempts=2, machines=2, seconds=2 * costs.LOOKS)
UNRESOLVED = Grant(retries=1, seconds=costs.LOOKS)
"""Of a node that is to go, a creation of unknown outcome counts and delays."""
FOREIGN = 1
"""A session id that no executor ever gave."""


# -- cycles and deadlines -------------------------------------------------------------------------


def _lose_cycle(world, point):
    """The cycle that would dispatch."""

    def drop():
        world.strike(TICKED)
        return (msg.RunPass(),)

    world.ahead_of_cycle(point.told_cycle, drop)


def _lose_next_cycle(world, point):
    def drop(_message):
        world.strike(TICKED)
        return ()

    world.intercept(point, lambda message: isinstance(message, msg.RunPass), drop)


def _deadline(world, point, how, judged, unanswered):
    """What becomes of the next deadline message; `unanswered`: of an answer that was lost."""

    def change(message):
        world.strike(TICKED if how == "dropped" else costs.NOTHING)
        if how == "doubled-later":
            world.tell_later(1.0, message)
        return (message,) * ("dropped", "doubled-later", "doubled-at-once").index(how)

    def lose(_answer):
        world.granted.append(costs.EXPIRED)
        return ()

    def wanted(message):
        return isinstance(message, msg.DeadlineDue) and message.judged is judged

    world.intercept(point, wanted, change)
    if unanswered:
        world.on_answer(point, lose)


# -- shapes ---------------------------------------------------------------------------------------


def _to_another_spec(world):
    groups = world.cluster.desired.groups or (nodes(1),)
    boot = msg.BootSpec(start_swactor_command="serve v9")
    return world.another_shape(tuple(replace(group, boot=boot) for group in groups))


def _there_and_back(world):
    """Both shapes come before any cycle: the first one never counts."""
    groups = world.cluster.desired.groups
    return _to_another_spec(world), world.another_shape(groups)


def _there_and_back_visited(world):
    """A cycle evaluates the first one before the second one comes."""
    groups = world.cluster.desired.groups
    other = _to_another_spec(world)
    world.once(
        lambda: world.cluster.state.observed_generation >= other.shape.generation,
        lambda: world.cluster.tell(world.another_shape(groups)),
    )
    return (other,)


def _invalid(world):
    """Each is refused and changes nothing: a regressed shape, one of another run, a contradictory
    one, and other content under the same generation."""
    accepted = world.cluster.desired
    offered = (
        replace(accepted, generation=accepted.generation - 1, groups=(nodes(9),)),
        msg.ClusterShape(RUN + 1, accepted.generation + 1, ()),
        replace(accepted, generation=accepted.generation + 1, groups=(nodes(1), nodes(2))),
        replace(accepted, groups=(nodes(9, version=9),)),
    )
    return tuple(map(msg.UpdateDesired, offered))


def _other_limits(world):
    """Limits are no part of a node's spec: nothing is replaced."""
    desired = world.cluster.desired
    limits = {"memory": msg.ProviderLimits(in_flight=2 if desired.limits else 1)}
    return (world.another_shape(desired.groups, limits),)


_SHAPES = (
    ("to-zero", lambda world: (world.another_shape(()),), ONCE_MORE, False),
    ("another-spec", lambda world: (_to_another_spec(world),), TWICE_MORE, False),
    ("there-and-back", _there_and_back, costs.NOTHING, True),
    ("there-and-back-visited", _there_and_back_visited, ONCE_MORE, False),
    ("invalid", _invalid, costs.NOTHING, True),
    ("other-limits", _other_limits, costs.NOTHING, False),
)


@tells
def _reshape(world, point, change, grant):
    told = change(world)
    world.strike(grant)
    if grant is not costs.NOTHING and point.kind in costs.CREATING:
        world.granted.append(UNRESOLVED)
    return told


# -- nodes and sessions ---------------------------------------------------------------------------


def _about(point, news):
    return msg.NodeObserved(point.effect.node, point.effect.operation.attempt, news)


def _identity(point):
    return msg.AttemptIdentity(RUN, point.effect.node, point.effect.operation.attempt)


@tells
def _lose_node(world, point, machine_too):
    world.strike(costs.ANEW if world.is_live(point.effect) else costs.NOTHING)
    if point.kind in costs.CREATING:
        world.granted.append(UNRESOLVED)
    if machine_too:
        world.provider_of(point.effect.node).remove(_identity(point))
    return (_about(point, msg.NodeLost("it is gone")),)


@tells
def _session(world, point, how):
    """What the attempt's session really does, if one runs. Its end fails the attempt before the join;
    after it a closure completes the hand-over."""
    provider, identity = world.provider_of(point.effect.node), _identity(point)
    session = provider.world.session(identity)
    if session is None or not session.alive:
        return ()
    node = world.cluster.state.nodes[point.effect.node]
    joined = node.record.swactor or any(isinstance(n, msg.SwactorJoined) for n in node.kept)
    harmless = not world.is_live(point.effect) or (joined and how != "fails")
    world.strike(costs.NOTHING if harmless or how == "joins" else costs.ANEW)
    if how == "joins":
        provider.join(identity)
    else:
        provider.end_session(identity, "exit code 1" if how == "fails" else None)
    return ()


@tells
def _tell_foreign(world, point, news):
    """News of a session that is none of this attempt's counts for nothing."""
    world.strike(costs.NOTHING)
    return (_about(point, news),)


@at_dispatch
def _tell_late(world, point, news):
    """It comes when the attempt is over, and counts for nothing."""

    def tell():
        world.strike(costs.NOTHING)
        world.cluster.tell(_about(point, news))

    world.once(lambda: world.is_over(point.effect), tell)


def _told_news(world, point, of, how, grants):
    """The next news of this kind from the attempt's session is lost, late or doubled."""

    def wanted(message):
        return (
            isinstance(message, msg.NodeObserved)
            and isinstance(message.observation, of)
            and message.attempt == point.effect.operation.attempt
        )

    def change(message):
        world.strike(*(grants if world.is_live(point.effect) else ()))
        if how != "lost":
            world.tell_later(costs.IN_TIME, message)
        return (message, message) if how == "doubled" else ()

    world.intercept(point, wanted, change)


_FOREIGN = {
    "closed": msg.BootstrapClosed(FOREIGN),
    "failed": msg.BootstrapFailed(FOREIGN, "exit code 1"),
    "joined": msg.SwactorJoined(FOREIGN, "nobody"),
}
_WAITED = Grant(seconds=POLICY.join_timeout.total_seconds())
_NEWS = (
    ("stage", msg.BootstrapObserved, Kind.START_BOOTSTRAP, (costs.NOTHING,)),
    ("join", msg.SwactorJoined, Kind.START_BOOTSTRAP, (costs.ANEW, _WAITED)),
    ("failure", msg.BootstrapFailed, Kind.START_BOOTSTRAP, (_WAITED,)),
    ("closure", msg.BootstrapClosed, Kind.BOOTSTRAP_CONVERGENCE_OBSERVED, (costs.NOTHING,)),
)
"""A join, or a failure, of which nobody hears ends the attempt at the join deadline."""


def _everywhere(name, plant, *values, **options):
    for where in Where:
        yield Fault(f"{name}-{where}", plant, (where, *values), **options)


def _every_fault():
    yield Fault("pass-lost", _lose_cycle, same_course=True)
    yield Fault("next-pass-lost", _lose_next_cycle, same_course=True)
    for how, judged in product(("dropped", "doubled-at-once", "doubled-later"), (False, True)):
        name = f"deadline-{how}{'-judged' * judged}"
        yield Fault(name, _deadline, (how, judged, False), same_course=True)
        yield Fault(f"{name}-unanswered", _deadline, (how, judged, True))
    for name, change, grant, same in _SHAPES:
        yield from _everywhere(f"shape-{name}", _reshape, change, grant, same_course=same)
    yield from _everywhere("node-lost", _lose_node, False)
    yield from _everywhere("machine-gone", _lose_node, True)
    for how in ("closes", "fails", "joins"):
        yield from _everywhere(f"session-{how}", _session, how)
    yield Fault("late-news-lost", _tell_late, (msg.NodeLost("it is gone"),), same_course=True)
    for name, news in _FOREIGN.items():
        yield Fault(f"late-news-{name}", _tell_late, (news,), same_course=True)
        yield from _everywhere(f"foreign-session-{name}", _tell_foreign, news, same_course=True)
    for name, of, kind, grants in _NEWS:
        fits = lambda point, kind=kind: point.kind is kind and not point.adopt_only
        yield Fault(f"{name}-lost", _told_news, (of, "lost", grants), fits)
        for how in ("doubled", "late"):
            values = (of, how, (Grant(seconds=costs.IN_TIME),))
            yield Fault(f"{name}-{how}", _told_news, values, fits, same_course=True)


FAULTS = tuple(_every_fault())

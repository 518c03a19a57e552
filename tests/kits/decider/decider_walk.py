"""A walk over every state that one node can reach, with all checks at each step.

At each place it tries every cycle, observation, failure, deadline and change of the shape.  Two places
count as the same when they differ only in names, in counts above one, or in how far ahead their
deadlines are.  Of sessions that are not known yet only a join and a closure are kept, and a session
reports only a few stages, so that the walk ends.
"""

from collections import deque
from datetime import datetime, timedelta
from functools import cache

from msgspec import Struct

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ClusterState,
    Dispatch,
    Insert,
    Restart,
    RetryPolicy,
    check_converged,
    check_dispatch,
    check_plan,
    check_state,
    check_step,
    expand_shape,
    expire,
    is_converged,
    later,
    observe,
    reconcile,
    refusal,
    row_of,
)
from cluster_reconciler.decider.node import is_steady
from cluster_reconciler.decider.transitions import apply
from tests.kits.decider.decider_words import ENDPOINT, G0, LEASE, LEASED, T0, group, shape

STRANGER = 999

POLICY = RetryPolicy(
    initial_delay=timedelta(seconds=4),
    max_delay=timedelta(seconds=8),
    jitter=0.0,
    operation_timeout=timedelta(seconds=10),
    endpoint_timeout=timedelta(seconds=25),
    join_timeout=timedelta(seconds=25),
    cancel_timeout=timedelta(seconds=15),
    stable_after=timedelta(seconds=12),
)

SHAPES = tuple(
    expand_shape(wanted)
    for wanted in (shape(group(command="a")), shape(group(command="b")), shape())
)
"""What is desired: the node as it is, with another spec, or no node."""

STAGES = (
    m.BootstrapStage.BOOT_CHECKING,
    m.BootstrapStage.CONVERGED,
    m.BootstrapStage.CANCELLED,
    m.BootstrapStage.STREAM_ERROR,
    m.BootstrapStage.SSH_CONNECT_FAILED,
)
WRONG = m.BootstrapCancelled()
ABSENT = (m.LeaseAbsent(), m.LeaseAbsent(conclusive=False))
OUTCOMES = {
    m.OperationKind.CREATE_LEASE: (m.LeaseCreated(LEASE), LEASED, *ABSENT, WRONG),
    m.OperationKind.LOOKUP_ENDPOINT: (
        m.EndpointLookup(),
        m.EndpointLookup(ENDPOINT),
        *ABSENT,
        WRONG,
    ),
    m.OperationKind.START_BOOTSTRAP: (
        m.BootstrapAbsent(),
        m.BootstrapAbsent(conclusive=False),
        m.LeaseDestroyed(),
    ),
    m.OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED: (m.BootstrapConvergenceAccepted(), WRONG),
    m.OperationKind.CANCEL_BOOTSTRAP: (m.BootstrapCancelled(), m.LeaseDestroyed()),
    m.OperationKind.DESTROY_LEASE: (m.LeaseDestroyed(), m.LeaseDestroyed(confirmed=False), WRONG),
}
"""Every outcome of each kind, and one of another kind.  The sessions of a start are added."""

ERRORS = (
    *(m.EffectError("no", disposition) for disposition in m.Disposition),
    m.EffectError("withdrawn", m.Disposition.AMBIGUOUS, not_run=True),
)


class Place(Struct, frozen=True, gc=False):
    """A state, the index of the desired shape in `SHAPES`, and the time."""

    state: ClusterState
    wanted: int
    now: datetime

    @property
    def node(self):
        return self.state.nodes.get(G0)


class Move(Struct, frozen=True, gc=False):
    """What happened, and where it led."""

    by: str
    to: Place


class Walk(Struct, frozen=True):
    """All places, the causes of each change of stage, and how often each row held."""

    places: dict[object, Place]
    stage_moves: dict[tuple[str, str], set[str]]
    rows: dict[str, int]
    closed: bool
    """Whether every move from every place was taken."""


def with_node(state, node, next_attempt):
    nodes = {} if node is None else {G0: node}
    return ClusterState(state.observed_generation, next_attempt, nodes)


def moves(place):
    """Everything that can happen next, after a check of each result."""
    yield from _cycle(place)
    for wanted in range(len(SHAPES)):
        if wanted != place.wanted:
            yield Move("shape", Place(place.state, wanted, place.now))
    node = place.node
    if node is None:
        return
    yield from _time(place, node)
    for observation in _observations(node):
        after = observe(node, observation, place.now, POLICY)
        refused = refusal(node, observation)
        assert (after is node) == (refused is not None), f"{observation}: {refused}"
        if refused is None:
            yield _to(place, after, _name(node, observation))


def _to(place, node, by, next_attempt=None):
    state = with_node(place.state, node, next_attempt or place.state.next_attempt_id)
    check_state(state)
    check_step(place.state, state)
    return Move(by, Place(state, place.wanted, place.now))


def _cycle(place):
    plan = reconcile(place.state, SHAPES[place.wanted], place.now)
    check_plan(place.state, SHAPES[place.wanted], place.now, plan)
    for action in plan.actions:
        node = apply(place.node, action, place.now, POLICY)
        taken = isinstance(action, Insert | Restart)
        effect = action.effect if isinstance(action, Dispatch) else None
        by = f"{type(effect.command).__name__} dispatched" if effect else type(action).__name__
        move = _to(place, node, by, place.state.next_attempt_id + taken)
        if effect is not None:
            check_dispatch(move.to.state, effect)
        yield move


def _time(place, node):
    judged = expire(node, place.now, POLICY)
    if judged is not node:
        yield _to(place, judged, "a deadline")
    ahead = [due for due in deadlines(node) if due is not None and due > place.now]
    if ahead:
        yield Move("time", Place(place.state, place.wanted, min(ahead)))


def deadlines(node):
    """Every moment at which the next step may change."""
    return (
        node.pending.deadline if node.pending else None,
        node.retry.next_effect_at,
        node.retry.restart_at,
        node.progress.deadline if node.progress else None,
        node.cancel_deadline if node.cancel_failures else None,
        later(node.ready_at, POLICY.stable_after) if node.record.ready and node.ready_at else None,
    )


def _observations(node):
    yield m.NodeLost("gone")
    yield m.NodeMissing("not listed")
    yield m.MachineGone()
    pending = node.pending
    if pending is not None:
        yield from (m.OperationFailed(pending.id, error) for error in ERRORS)
        yield from (m.OperationSucceeded(pending.id, outcome) for outcome in OUTCOMES[pending.kind])
        if pending.kind is m.OperationKind.START_BOOTSTRAP:
            for session in sorted(_sessions(node) - {STRANGER}):
                yield m.OperationSucceeded(pending.id, m.BootstrapStarted(session))
    stale = m.OperationId(node.attempt, node.next_operation_sequence)
    yield m.OperationSucceeded(stale, m.BootstrapCancelled())
    for session in sorted(_sessions(node)):
        yield from (seen for seen in session_news(session) if _is_walked(node, seen))


def _is_walked(node, seen):
    """Whether the report is tried: of sessions that are not known only a join and a closure are."""
    if node.active_bootstrap is not None:
        return True
    kept = {other.session_id for other in node.kept}
    return isinstance(seen, m.SwactorJoined | m.BootstrapClosed) and kept <= {seen.session_id}


def _sessions(node):
    """The sessions that may report something.  Each is named for its start; one is unknown."""
    known = {STRANGER}
    if node.active_bootstrap is not None:
        known.add(node.active_bootstrap)
    if node.pending is not None and node.pending.kind is m.OperationKind.START_BOOTSTRAP:
        known.add(node.pending.id.sequence)
    if node.retry.ambiguous_operation is not None and node.record.lease is not None:
        known.add(node.retry.ambiguous_operation.sequence)
    return known


def session_news(session):
    yield m.SwactorJoined(session, "swactor")
    yield m.BootstrapClosed(session)
    yield m.BootstrapFailed(session, "no")
    yield from (m.BootstrapObserved(session, stage) for stage in STAGES)


def _name(node, observation):
    pending = node.pending
    match observation:
        case m.OperationSucceeded(_, outcome):
            name = type(outcome).__name__
            if (
                isinstance(outcome, m.LeaseCreated | m.EndpointLookup)
                and outcome.endpoint is not None
            ):
                return f"{name} with endpoint"
            return name
        case m.OperationFailed(_, error):
            assert pending is not None
            return f"{pending.kind} {error.disposition}"
        case m.BootstrapObserved(_, stage):
            return f"stage {stage}"
        case _:
            return type(observation).__name__


def canonical(place):
    """What makes a place different from others."""
    node = place.node
    if node is None:
        return (place.wanted,)
    record, retry, ahead = node.record, node.retry, deadlines(node)
    moments = sorted({due for due in ahead if due is not None and due > place.now})
    rank = {due: i + 1 for i, due in enumerate(moments)}
    facts, joined = record.bootstrap, record.swactor
    start = node.pending.id.sequence if node.pending else None
    unsure = retry.ambiguous_operation.sequence if retry.ambiguous_operation else None
    name = {STRANGER: 0, unsure: 1, start: 2, node.active_bootstrap: 3}
    wanted = SHAPES[place.wanted].nodes.get(G0)
    return (
        wanted is not None and (1 if wanted == record.desired else 2),
        *(due is not None and rank.get(due, 0) for due in ahead),
        (node.intent, record.stage, record.ready, record.failed_at is None),
        (record.lease is None, record.connection is None, node.active_bootstrap is None),
        facts and (facts.last_stage, facts.furthest_stage),
        joined and joined.handed_off_at is None,
        node.pending and (node.pending.kind, node.pending.adopt_only),
        (
            unsure is None,
            node.missing is None,
            node.cancel_failures > 0,
            node.progress and node.progress.wait,
        ),
        retry.consecutive_failures > 0,
        record.ready and node.failures_before_ready > 0,
        frozenset((name.get(seen.session_id), _name(node, seen)) for seen in node.kept),
    )


def _check_place(place):
    """Each place must have a next step, a deadline, or be converged."""
    wanted, node = SHAPES[place.wanted], place.node
    check_converged(place.state, wanted)
    if node is None:
        return
    desired = wanted.nodes.get(G0)
    name = row_of(node, desired, place.now).name
    if desired is not None:
        assert is_steady(node, desired) == (name == "ready"), f"is_steady, but the row is {name}"
    plan = reconcile(place.state, wanted, place.now)
    if plan.actions or is_converged(place.state, wanted):
        return
    overdue = expire(node, place.now, POLICY) is not node
    awaited = plan.requeue_at is not None and plan.requeue_at > place.now
    assert overdue or awaited, f"wedged in row {name!r}, requeue at {plan.requeue_at}"


@cache
def walk(most=1_000_000):
    """From the empty cluster to every place, or to about `most` places."""
    start = Place(ClusterState(), 0, T0)
    found = {canonical(start): start}
    stage_moves = {}
    rows = {}
    ahead = deque([start])
    while ahead and len(found) < most:
        place = ahead.popleft()
        _check_place(place)
        if place.node is not None:
            desired = SHAPES[place.wanted].nodes.get(G0)
            name = row_of(place.node, desired, place.now).name
            rows[name] = rows.get(name, 0) + 1
        for move in moves(place):
            before, after = _stage(place.node), _stage(move.to.node)
            if before != after:
                stage_moves.setdefault((before, after), set()).add(move.by)
            key = canonical(move.to)
            if key not in found:
                found[key] = move.to
                ahead.append(move.to)
    return Walk(found, stage_moves, rows, not ahead)


def _stage(node):
    return "[*]" if node is None else str(node.record.stage)

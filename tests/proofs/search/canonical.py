"""What tells one place from another: one byte string of all that can make a difference.

Left out, because nothing that is decided, carried out or answered reads it:

- names (attempts, leases, sessions are told apart only by which of them are the same), texts, and
  past moments. A moment ahead is how many seconds it is away;
- failures beyond `COUNTED`: the policy's second delay is its longest. Where two nodes contend for
  places, the difference of their counts stands, up to `APART`;
- facts of a session that cannot be addressed any more;
- of a live node, whether it is unwanted or wanted otherwise: both lead to BeginDelete;
- of a deleting node, its stage, endpoint and join, and (unless changes of the shape are counted)
  what is wanted, which may change until all is destroyed;
- where only the destroy of a lease is left, what the provisioner knows, and the session;
- what an operation said whose result is lost; whether an ending succeeded that is not asked for
  again; until when a known session may be unseen.

The numbers of lives count from the node's own.

An attempt that is over and left nothing is left out, so attempts need no bound.
"""

from datetime import timedelta

from cluster_reconciler import messages as msg
from cluster_reconciler.decider import JobResult, ProgressWait, later
from cluster_reconciler.decider.state import is_lost, pool_assignment_of
from cluster_reconciler.executors.operations.ledger import OperationState
from cluster_reconciler.executors.operations.session_context import SessionIds
from tests.proofs.search.place import NOTHING, POLICY, SETTLE_TIME, Side, Thing

COUNTED = 1
APART = 9
FAR = 99
"""Only the deadline of a setup is so far away. All others pass before it."""
_SECOND = timedelta(seconds=1)


def _numbered(values, first=0):
    return {value: number for number, value in enumerate(values, first)}


_STAGE = _numbered(msg.NodeStage)
_SESSION_STAGE = _numbered(msg.BootstrapStage, 1)
_KIND = _numbered(msg.OperationKind, 1)
_STATE = _numbered(OperationState)
_DISPOSITION = _numbered(msg.Disposition)
_LATE = _numbered(("", "create", "start"))
_LOOKS = ("find_lease", "find_bootstrap", "lookup_endpoint")
_ENDS = ("accept_convergence", "cancel_bootstrap", "destroy_lease", "stop_command", "fetch_outputs")
_CALL = _numbered(("", *_LOOKS, *_ENDS, "create_lease", "start_bootstrap"))
_ENDING = _numbered((msg.BootstrapConvergenceObserved, msg.CancelBootstrap, msg.DestroyLease))
_NEWS = _numbered((msg.SwactorJoined, msg.BootstrapClosed, msg.BootstrapFailed, msg.CommandEnded))
_CAUSE = _numbered(msg.EndCause, 1)
_RESULT = _numbered((None, *JobResult))
_FETCH = _numbered((type(None), msg.Fetching, msg.Fetched, msg.NotFetched))
_COMMAND = _numbered(("", "a", "b", "install"))
_OUTCOME = {
    msg.LeaseCreated: (0, "endpoint"),
    msg.LeaseAbsent: (1, "conclusive"),
    msg.EndpointLookup: (2, "endpoint"),
    msg.BootstrapStarted: (3, "session_id"),
    msg.BootstrapAbsent: (4, "conclusive"),
    msg.BootstrapConvergenceAccepted: (5, ""),
    msg.BootstrapCancelled: (6, ""),
    msg.LeaseDestroyed: (7, "confirmed"),
    msg.CommandStopped: (8, "end"),
    msg.Fetching: (9, ""),
    msg.Fetched: (10, ""),
    msg.NotFetched: (11, ""),
}
"""The field of each that makes a difference."""


def deadlines(node):
    """The moments at which time alone can change what is next of the node."""
    retry, record = node.retry, node.record
    unstable = record.ready and node.failures_before_ready > 0 and node.ready_at is not None
    return (
        node.pending.deadline if node.pending else None,
        retry.next_effect_at,
        retry.restart_at,
        node.progress.deadline if node.progress else None,
        node.cancel_deadline if _asks_session(node) or pool_assignment_of(node) else None,
        later(node.ready_at, POLICY.stable_after) if unstable else None,
        node.life and node.life.next_at,
    )


def _asks_session(node):
    """Whether cleanup has, or may come to have, a session to end before the lease."""
    if node.life is not None:
        return node.intent is msg.NodeIntent.DELETING and node.life.may_run
    starting = node.pending and node.pending.kind is msg.OperationKind.START_BOOTSTRAP
    return (
        node.intent is msg.NodeIntent.DELETING
        and node.record.lease is not None
        and bool(node.active_bootstrap is not None or node.retry.ambiguous_operation or starting)
    )


def _only_destroys(node, side):
    """Whether only a destroy can still be asked of the attempt's provisioner, and nothing else runs."""
    return (
        node.intent is msg.NodeIntent.DELETING
        and node.life is None
        and node.record.lease is not None
        and not _asks_session(node)
        and all(
            isinstance(operation.effect.command, msg.DestroyLease)
            for operation in (side.running, side.waiting)
            if operation is not None
        )
    )


def latest_start(side):
    """The id of the session that the attempt has asked for last."""
    return SessionIds().next(side.identity.attempt, side.starts - 1) if side.starts else None


def windows(side):
    """When the lease and the session that an attempt may have made must show in reads."""
    lease, running = side.lease.call_ended_at, side.running
    if lease is None and side.lease.unresolved and running and running.call == "find_lease":
        lease = running.began_at  # The create of a killed process ended before the first look.
    session = side.session.call_ended_at if side.session.unresolved else None
    return tuple(at and later(at, SETTLE_TIME) for at in (lease, session))


def moments(place):
    """Every moment ahead that time must not pass by, in order."""
    ahead = {due for _, node in place.nodes for due in deadlines(node)}
    at_attempt = {node.attempt: node for _, node in place.nodes}
    for side in place.sides:
        node = at_attempt.get(side.identity.attempt)
        if node is None or not _only_destroys(node, side):
            ahead.update(windows(side))
    return sorted(due for due in ahead if due is not None and due > place.now)


class _Form:
    """The numbers so far, and the sessions by the order in which they were met."""

    def __init__(self, now):
        self.told, self.now, self.names = [], now, {}
        self.contended = False
        """Another node of the group may wait for a place for its repair."""
        self.life = None
        """The number of the node's life; None: it has no lives."""

    def number(self, life):
        """0: none, or ANY_LIFE; 1: an earlier one than the node's; 2: the same; above: later."""
        return life and max(life - (self.life or 0), -1) + 2

    def end(self, end):
        if end is None:
            return 0
        how = {msg.EndCause.STOPPED: 3, msg.EndCause.OUTDATED: 4}.get(end.cause, 1 + end.is_success)
        return how + 4 * self.number(end.life)

    def name(self, session):
        """0: none."""
        return 0 if session is None else self.names.setdefault(session, len(self.names) + 1)

    def rank(self, due):
        """0: none; 1: due; above: when it will be."""
        return 0 if due is None else self.wait(due)

    def wait(self, due):
        """The same for a wait: none is as good as one that is over."""
        return 1 if due is None or due <= self.now else min((due - self.now) // _SECOND + 2, FAR)


def canonical(place, setting):
    form = _Form(place.now)
    told = form.told
    form.contended = len(place.nodes) > 1
    sides = {side.identity.attempt: side for side in place.sides}
    things = {identity.attempt: thing for identity, thing in place.things}
    shape = setting.shapes[place.wanted]
    told += (max(place.faults_left + 1, 0), place.kills_left)
    if setting.has_pool:
        _add_pool(form, place)
    elif setting.lifecycle is not None:
        told += (place.wanted, place.succeeded, place.forgot)
    if not place.nodes:
        told.append(bool(shape.nodes))
    for node_id, node in place.nodes:
        form.names = {}
        told += (255, _name_of(node_id), _wanted(place, shape.nodes.get(node_id), node))
        form.life = node.life and node.life.number
        _add_node(form, node)
        if node.life is not None:
            _add_life(form, node, node.life)
        side, thing = sides.pop(node.attempt, None), things.pop(node.attempt, NOTHING)
        if side is not None and _only_destroys(node, side):
            thing = Thing(thing.machines, late=thing.late, doubled=thing.doubled)
            operations = {name: getattr(side, name) for name in ("running", "waiting", "answered")}
            side = Side(side.identity, done=side.done, **operations)
        _add_thing(form, thing)
        if side is not None:
            _add_side(form, side, node)
        for result in place.unread:
            if result.operation.attempt == node.attempt:
                _add_result(form, result)
    if len(place.nodes) > 1 and shape.shape.limits["memory"].in_flight < len(place.nodes):
        _add_turns(form, place)
    for attempt in sorted(sides.keys() | things.keys()):
        form.names = {}
        told.append(254)
        _add_thing(form, things.get(attempt, NOTHING))
        if attempt in sides:
            _add_side(form, sides[attempt], None)
    return bytes(told)


def _name_of(node_id):
    return int(node_id[-1]) + 2 * (".pool" in node_id)


def _add_pool(form, place):
    """Who is on which machine, in the state and in the world, and which task has waited longer."""
    attempts = {name: node.attempt for name, node in place.nodes}

    def attempt(one):
        return one and 1 + 2 * _name_of(one.node) + (attempts.get(one.node) == one.attempt)

    waiting = sorted((node.attempt, name) for name, node in place.nodes if ".pool" not in name)
    form.told += (place.wanted, place.forgot, *(_name_of(name) for _, name in waiting), 253)
    form.told += (*sorted(map(_name_of, place.succeeded or ())), 253)
    for _, node in place.nodes:
        held, leaves = pool_assignment_of(node), bool(node.life and node.life.leaves)
        form.told += (attempt(held) or 0, bool(held and held.spoiled) + 2 * leaves)
    for identity, thing in place.things:
        form.told += (attempt(identity), attempt(thing.on) or 0)


def _wanted(place, spec, node):
    """What the shape says of the node, as far as it matters now."""
    if node.record.stage is msg.NodeStage.DESTROYED:
        return spec is not None
    if place.faults_left >= 0:
        return 0 if spec is None else 1 if spec == node.record.desired else 2
    return node.intent is msg.NodeIntent.ACTIVE and spec == node.record.desired


def _add_turns(form, place):
    first, second = (node for _, node in place.nodes)
    for apart in (
        first.retry.consecutive_failures - second.retry.consecutive_failures,
        first.next_operation_sequence - second.next_operation_sequence,
    ):
        form.told.append(max(-APART, min(apart, APART)) + APART)


def _add_node(form, node):
    record, retry, pending = node.record, node.retry, node.pending
    facts, joined, active = record.bootstrap, record.swactor, node.active_bootstrap
    deleting = node.intent is msg.NodeIntent.DELETING
    pending_at, effect_at, restart_at, progress_at, cancel_at, stable_at, _ = deadlines(node)
    known = active is not None and facts is not None
    form.told += (
        form.rank(pending_at),
        form.wait(effect_at),
        form.wait(restart_at),
        form.rank(progress_at),
        form.rank(cancel_at),
        form.wait(stable_at),
        deleting
        + 2 * record.ready
        + 4 * (record.failed_at is not None)
        + 8 * (record.lease is not None)
        + 16 * (record.connection is not None and not deleting),
        0 if deleting and record.stage is not msg.NodeStage.DESTROYED else _STAGE[record.stage],
        form.name(active),
        _SESSION_STAGE[facts.last_stage] * 16 + _SESSION_STAGE[facts.furthest_stage]
        if known
        else 0,
        0 if joined is None or deleting else 1 + (joined.handed_off_at is not None),
        0 if pending is None else _KIND[pending.kind] * 2 + pending.adopt_only,
        (retry.ambiguous_operation is not None) + 2 * (node.cancel_failures > 0),
        _of_repair(node) if form.contended else 0,
        _of_missing(form, node),
        0 if node.progress is None else 1 + (node.progress.wait is ProgressWait.JOIN),
        min(retry.consecutive_failures, COUNTED),
        min(node.failures_before_ready, COUNTED) if record.ready else 0,
        len(node.kept),
        *sorted(_of_news(form, seen) for seen in node.kept),
    )


def _add_life(form, node, life):
    end, facts = life.end, node.record.bootstrap
    form.told += (
        _COMMAND[node.record.desired.boot.start_swactor_command],
        (life.number > 0)
        + 2 * life.is_setup
        + 4 * life.may_run
        + 8 * life.has_run
        + 16 * bool(life.set_up),
        0 if end is None else _CAUSE[end.cause] * 4 + _RESULT[end.result],
        life.tries if node.record.desired.boot.lifecycle.is_job else 0,
        _RESULT[life.result] * 4 + _FETCH[type(life.fetch)],
        form.wait(life.next_at),
        form.rank(life.stuck_since and later(life.stuck_since, _patience(node))),
        form.name(facts and facts.session_id),
        form.rank(node.attach_until),
    )


def _patience(node):
    """For how long its fetch, or else its stop, may fail."""
    is_deleting = node.intent is msg.NodeIntent.DELETING
    return node.record.desired.boot.lifecycle.fetch_timeout if is_deleting else POLICY.join_timeout


def _of_missing(form, node):
    """How long the machine has been missing, as far as the wait before the next look grows."""
    if node.missing is None or node.intent is msg.NodeIntent.DELETING or node.record.failed_at:
        return 0
    missed = min(form.now - node.missing.since, POLICY.max_delay)
    return max(missed, POLICY.endpoint_probe_interval) // _SECOND


def _of_repair(node):
    """0: none; 1: under repair; 2: lost, and not under repair yet."""
    return 2 if is_lost(node) else int(node.under_repair)


def _of_news(form, seen):
    if isinstance(seen, msg.BootstrapObserved):
        return form.name(seen.session_id) * 32 + 8 + _SESSION_STAGE[seen.stage]
    if isinstance(seen, msg.CommandEnded):
        return 128 + form.name(seen.session_id) * 24 + form.end(seen.end)
    return form.name(seen.session_id) * 32 + _NEWS[type(seen)]


def _add_thing(form, thing):
    form.told += (
        min(thing.machines, 2) + 4 * thing.alive + 8 * _LATE[thing.late] + 32 * thing.doubled,
        form.name(thing.session),
        form.name(thing.late_session),
    )
    if form.life is not None or thing.record is not None:
        record, late = thing.record, thing.late_spec and thing.late_spec.life
        form.told += (
            thing.outdated + 2 * thing.owes,
            form.number(thing.fence),
            form.number(late.number) + 1 if late else 0,
            *(
                (form.number(record.number), _COMMAND[record.command], form.end(record.end))
                if record
                else (0,)
            ),
        )


def _add_side(form, side, node):
    lease_window, session_window = windows(side)
    lease = side.lease.known
    form.told += (
        252,
        _of_holding(side.lease),
        0 if lease is None else 1 + (lease.endpoint is not None),
        form.rank(lease_window),
        _of_holding(side.session),
        form.name(side.session.known),
        form.rank(session_window),
        _of_done(side, node),
    )
    if form.life is not None:
        stop, answer = side.stopped or (None, None)
        is_asked_again = stop is not None and stop.life == form.life
        form.told += (
            form.name(latest_start(side)),
            1 + form.end(answer.end) if is_asked_again else 0,
            side.fetched is not None,
        )
    pending = node.pending.id if node is not None and node.pending is not None else None
    for operation in (side.running, side.waiting, side.answered):
        if operation is None:
            form.told.append(0)
            continue
        command, call = operation.effect.command, operation.call
        window = session_window if call == "find_bootstrap" else lease_window
        # A look that began so late is conclusive when it finds nothing.
        conclusive = call in _LOOKS and window is not None and window <= operation.began_at
        form.told += (
            _KIND[msg.kind_of(command)] * 2 + msg.is_adopt_only(command),
            _STATE[operation.state]
            + 4 * operation.expired
            + 8 * operation.acted
            + 16 * (operation.effect.operation == pending)
            + 32 * conclusive,
            form.name(getattr(command, "session_id", None)),
            _CALL[call],
        )


def _of_done(side, node):
    """Which endings have succeeded that may be asked for once more."""
    done = 0
    for kind, command, _ in side.done:
        if isinstance(command, msg.DestroyLease):
            asked = node is not None and node.record.lease is not None
        else:
            asked = node is not None and node.active_bootstrap == command.session_id
        waits = side.waiting is not None and side.waiting.effect.command == command
        done += (asked or waits) << _ENDING[kind]
    return done


def _of_holding(holding):
    return (
        (holding.known is not None)
        + 2 * holding.unresolved
        + 4 * holding.gone
        + 8 * (holding.call_ended_at is None)
    )


def _add_result(form, result):
    if result.error is not None:
        error = result.error
        form.told += (251, 100 + _DISPOSITION[error.disposition] * 2 + error.not_run)
        return
    number, field = _OUTCOME[type(result.outcome)]
    said = getattr(result.outcome, field, None)
    if field == "session_id":
        said = form.name(said)
    elif field == "endpoint":
        said = said is not None
    elif field == "end":
        said = form.end(said)
    elif field == "confirmed":
        said += 2 * bool(result.outcome.spoiled)
    form.told += (251, number, said or 0)

"""Everything that can happen next at a place.

A move is something that the world, the mailbox or time does; real code then does the rest.
"""

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.decider import ClusterState, expire, is_converged, reconcile
from cluster_reconciler.decider.state import is_live
from cluster_reconciler.executors.operations.ledger import OperationState
from cluster_reconciler.messages import BootstrapStage
from tests.proofs.search import lives, pools, records
from tests.proofs.search.canonical import moments, windows
from tests.proofs.search.kills import restarts
from tests.proofs.search.place import NOTHING, POLICY, Place
from tests.proofs.search.provider import REFUSED, UNSEEN, after_effect, fates_of, removed
from tests.proofs.search.rig import with_side

READ, ANSWERED_WELL, BEGINS, CYCLES, TOLD, JUDGED, EXITS, TIME_GOES = range(8)
"""What happens in a world without faults, the lowest first."""
NEVER = 99
STAGES = (BootstrapStage.CONVERGED, BootstrapStage.CANCELLED)
"""Those that end a session; another one is a fact and nothing more."""
_ENDS = (msg.BootstrapClosed, msg.CommandEnded)


class Move(Struct, frozen=True, gc=False):
    by: str
    to: Place
    friendly: int = NEVER
    """Its rank in a world without faults; NEVER: it does not happen there."""
    node: str = ""
    """Whose executor it is a move of."""


def moves(rig, place):
    """Raises AssertionError when an invariant is broken as real code runs."""
    if rig.setting.lifecycle is None:
        return _moves(rig, place)
    judged = pools.judged if rig.setting.has_pool else lives.judged
    return (replace(m, to=judged(rig.setting, place, m.to)) for m in _moves(rig, place))


def _moves(rig, place):
    idle = True
    for move in _events(rig, place):
        idle = idle and move.friendly == NEVER
        yield move
    yield from _time(rig, place, idle=idle)
    if place.faults_left:
        for wanted, name in enumerate(("spec A", "spec B", "nothing")):
            if wanted != place.wanted:
                to = replace(place, wanted=wanted)
                rig.go_on(place, to)
                yield Move(f"{name} is desired", _fault(to))
    if place.kills_left and (place.faults_left or rig.setting.has_pool):
        for by, to in restarts(rig, place):
            _check_kept(rig, place, to)
            yield Move(by, to)


def _check_kept(rig, place, restarted):
    """Without a further fault, a node that was ready, wanted and alive keeps its attempt."""
    wanted = rig.setting.shapes[place.wanted].nodes
    there = {identity.attempt for identity, thing in place.things if thing.machines}
    if lifecycle := rig.setting.lifecycle:  # A job may end meanwhile; it has a law of its own.
        there = {i.attempt for i, t in place.things if records.runs(t) and not lifecycle.is_job}
    for node_id, node in place.nodes:
        if (
            node.record.ready
            and node.attempt in there
            and node.record.desired == wanted.get(node_id)
        ):
            while not (now := dict(restarted.nodes).get(node_id)) or not now.record.ready:
                assert now and is_live(now), f"{node_id} was ready and alive, and is restarted"
                restarted = friendly_move(rig, restarted).to
            ran, runs = ([t.record for _, t in p.things if t.record] for p in (place, restarted))
            assert ran == runs, f"{node_id} was ready and alive, and its command is restarted"


def _events(rig, place):
    things = dict(place.things)
    yield from _cycle(rig, place)
    yield from _mailbox(rig, place)
    for side in place.sides:
        yield from _executor(rig, place, side, things.get(side.identity, NOTHING))
    for identity, thing in place.things:
        yield from _things(place, identity, thing)
        yield from _exits(rig, place, identity, thing)
    for _, node in place.nodes:
        yield from _news(rig, place, node, things)
    if any(expire(node, place.now, POLICY) is not node for _, node in place.nodes):
        rig.stand(place)
        rig.handle(msg.DeadlineDue(judged=True))
        yield Move("what is overdue is judged", rig.leave(), JUDGED)


def _cycle(rig, place):
    plan = rig.keep_at(place)
    if not plan.actions:
        return
    rig.stand(place)
    rig.handle(msg.RunPass())
    rig.submit_again()
    kinds = [type(action).__name__ for action in plan.actions]
    names = ", ".join(f"{kind} {one.node}" for kind, one in zip(kinds, plan.actions, strict=True))
    yield Move(f"a cycle: {names}", rig.leave(), CYCLES)
    if "Dispatch" in kinds and place.faults_left:
        rig.stand(place)
        rig.spawner.fails = True
        rig.handle(msg.RunPass())
        yield Move(f"a cycle, and no executor can be started: {names}", rig.leave(faults=1))


def _mailbox(rig, place):
    for result in place.unread:
        said = result.error.disposition if result.error else type(result.outcome).__name__
        to = rig.after_news(place, result)  # A copy of it is still in the mailbox then.
        assert to is not None, f"the result that is waited for was refused: {result}"
        _check_spared(place, to, result)
        yield Move(f"{result.node}: the result {said} is read, twice", to, READ)
        if place.faults_left:
            unread = tuple(other for other in place.unread if other is not result)
            lost = _fault(replace(place, unread=unread))
            yield Move(f"{result.node}: the result {said} is lost", lost)


def _check_spared(place, to, result):
    """No result ends a ready node whose machine is there, whatever listings have said."""
    before, after = dict(place.nodes)[result.node], dict(to.nodes)[result.node]
    if before.record.ready and not after.record.ready:
        identity = msg.AttemptIdentity(before.record.run_id, result.node, before.attempt)
        there = dict(place.things).get(identity, NOTHING).machines
        assert not there, f"{result.node}: its machine is there, and it has failed by {result}"


def _executor(rig, place, side, thing):
    who = side.identity.node
    if side.running is not None:
        yield from _running(rig, place, side, thing)
        return
    if side.waiting is None:
        return
    command = side.waiting.effect.command
    what = f"{msg.kind_of(command)}{' (adopt only)' if msg.is_adopt_only(command) else ''}"
    rig.stand(place)
    call = rig.begin(side.identity)
    if call:
        state = OperationState.RUNNING
        begun = replace(side.waiting, state=state, began_at=place.now, call=call)
        to = with_side(place, replace(side, running=begun, waiting=None))
        yield Move(f"{who}: {what} begins, {call} is called", to, BEGINS)
    else:
        yield Move(f"{who}: {what} begins, and needs no call", rig.leave(), BEGINS)
    if place.faults_left:
        rig.stand(place)
        rig.die(side.identity)
        yield Move(f"{who}: its executor dies before {what} begins", rig.leave(faults=1))


def _running(rig, place, side, thing):
    who, call, acted = side.identity.node, side.running.call, side.running.acted
    if not acted and place.faults_left:
        yield from _acts(rig, place, side, thing)
    visible = _is_visible(place, side, call)
    for at, fate in enumerate(fates_of(call, thing, acted=acted, visible=visible)):
        if at > 0 and not place.faults_left:
            break
        rig.stand(place)
        calls = rig.finish(side.identity, fate)
        friendly = ANSWERED_WELL if at == 0 else NEVER
        yield Move(f"{who}: {call}: {fate}", rig.leave(faults=min(at, 1)), friendly, who)
        if calls > 1 and place.faults_left:
            # The operation also asks whether the lease is gone.
            hidden = thing.machines > 0 and not _is_visible(place, side, "find_lease")
            for second in (REFUSED, UNSEEN) if hidden else (REFUSED,):
                rig.stand(place)
                rig.finish(side.identity, fate, second)
                yield Move(f"{who}: {call}: {fate}, find_lease: {second}", rig.leave(faults=1))


def _is_visible(place, side, call):
    """Whether what exists shows in reads: it does once the provider's settle time is over."""
    window = windows(side)[call == "find_bootstrap"]
    return window is None or window <= place.now


def _acts(rig, place, side, thing):
    """The call has its effect, and its answer is still on the way."""
    call, identity = side.running.call, side.identity
    looks = call in ("find_lease", "find_bootstrap", "lookup_endpoint")
    if looks or (call == "start_bootstrap" and thing.machines == 0):
        return
    session = rig.session_ids.next(identity.attempt, side.starts)
    command = side.running.effect.command
    about = command.life if call == "stop_command" else getattr(command, "session", None)
    after = after_effect(thing, call, session, about)
    begun = with_side(place, replace(side, running=replace(side.running, acted=True)))
    to = _fault(_with_thing(begun, identity, after))
    yield Move(f"{identity.node}: {call} has its effect, no answer yet", to)


def _fault(place):
    left = place.faults_left
    return place if left < 0 else replace(place, faults_left=left - 1)


def _with_thing(place, identity, thing):
    things = {**dict(place.things), identity: thing}
    return replace(place, things=tuple(sorted(p for p in things.items() if p[1] != NOTHING)))


def _things(place, identity, thing):
    if thing.late == "create" or (thing.late == "start" and thing.machines):
        call = "create_lease" if thing.late == "create" else "start_bootstrap"
        after = after_effect(thing, call, thing.late_session, thing.late_spec)
        after = replace(after, late="", late_session=None, late_spec=None)
        yield Move(
            f"{identity.node}: the {thing.late} that was given up has its effect now",
            _with_thing(place, identity, after),
        )
    if thing.machines and place.faults_left and thing.on is None:
        to = _fault(_with_thing(place, identity, removed(thing)))
        yield Move(f"{identity.node}: somebody removes the machine", to)


def _exits(rig, place, identity, thing):
    for code, after, is_usual in lives.exits(rig.setting, thing):
        if is_usual or place.faults_left:
            to = _with_thing(place if is_usual else _fault(place), identity, after)
            by = f"{identity.node}: {thing.record.command} exits with {code}"
            yield Move(by, to, EXITS if is_usual else NEVER)


def _news(rig, place, node, things):
    """What the node's session says, and the swarm or a listing. News comes at any moment, also late
    and twice; what is refused leads nowhere."""
    record = node.record
    identity = msg.AttemptIdentity(record.run_id, record.logical_node_id, node.attempt)
    thing = things.get(identity, NOTHING)
    missed = record.ready and thing.machines == 0
    told = [(msg.NodeLost("gone"), thing, False), (msg.NodeMissing("not listed"), thing, missed)]
    session = thing.session
    if session is not None and node.life is not None:
        told += [(news, thing, expected) for news, expected in lives.news(node, thing)]
    elif session is not None:
        ended, waits = replace(thing, alive=False), node.active_bootstrap == session
        told += [
            (msg.SwactorJoined(session, "swactor"), thing, waits and thing.alive and is_live(node)),
            (msg.BootstrapClosed(session), ended, waits and not thing.alive),
            (msg.BootstrapFailed(session, "no"), ended, False),
            (msg.BootstrapObserved(session, BootstrapStage.BOOT_CHECKING), thing, False),
            *((msg.BootstrapObserved(session, stage), ended, False) for stage in STAGES),
        ]
    for news, after, expected in told:
        if not (expected or place.faults_left) or not _is_walked(node, news):
            continue
        to = rig.after_news(place, msg.NodeObserved(identity.node, node.attempt, news))
        if to is not None:
            to = _with_thing(to if expected else _fault(to), identity, after)
            by = f"{identity.node}: {type(news).__name__} {getattr(news, 'stage', '')}"
            yield Move(by, to, TOLD if expected else NEVER)


def _is_walked(node, seen):
    """Of a session that is not known yet, one news is kept, or a join and a closure: what it says
    later is folded one by one."""
    if (
        not node.kept
        or node.active_bootstrap is not None
        or isinstance(seen, msg.NodeLost | msg.NodeMissing)
    ):
        return True
    together = {type(other) for other in (seen, *node.kept)}
    same = {seen.session_id} == {other.session_id for other in node.kept}
    return same and together in ({msg.SwactorJoined, end} for end in _ENDS)


def _time(rig, place, *, idle):
    """Time goes on. That is a fault where something could happen now."""
    ahead = moments(place)
    if not ahead or not (idle or place.faults_left):
        return
    to = replace(place, now=ahead[0])
    rig.go_on(place, to)
    if not idle:
        to = _fault(to)
    for side in place.sides:
        thing = dict(place.things).get(side.identity, NOTHING)
        over = windows(side)[thing.late == "start"]
        if thing.late and over is not None and over <= to.now:
            # The provider has promised that nothing comes later than this.
            to = _with_thing(
                to, side.identity, replace(thing, late="", late_session=None, late_spec=None)
            )
    yield Move("time goes on to the next deadline", to, TIME_GOES)


def friendly_move(rig, place, hanging=None):
    """What happens next without faults. `hanging`: no call of this node returns."""
    every = moves(rig, replace(place, faults_left=0 if hanging is None else 1, kills_left=0))
    usual = (m for m in every if not hanging or (m.friendly, m.node) != (ANSWERED_WELL, hanging))
    best = min(usual, key=lambda move: move.friendly, default=None)
    assert best is not None and best.friendly != NEVER, "nothing friendly happens any more"
    to = replace(best.to, faults_left=place.faults_left, kills_left=place.kills_left)
    return replace(best, to=to)


def is_home(rig, place):
    """Whether all is as wanted for good: converged, with nothing to do, awaited or left."""
    state = ClusterState(0, place.next_attempt, dict(place.nodes))
    desired = rig.setting.shapes[place.wanted]
    busy = place.unread or any(side.running or side.waiting for side in place.sides)
    if rig.setting.has_pool:
        is_over = not busy and pools.is_home(rig.setting, place)
        return is_over and not reconcile(state, desired, place.now).actions
    if busy or not is_converged(state, desired):
        return False
    if rig.setting.lifecycle is not None and not lives.is_at_rest(rig.setting, place):
        return False
    plan = reconcile(state, desired, place.now)
    wanted = {(name, n.attempt) for name, n in place.nodes if not (n.life and n.life.result)}
    there = {
        (identity.node, identity.attempt)
        for identity, thing in place.things
        if thing.machines == 1 and not thing.late
    }
    settled = not plan.actions and plan.requeue_at is None
    return settled and wanted == there and len(place.things) == len(there)

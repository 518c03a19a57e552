"""Runs one life in one mode; and makes a failing life smaller.

*Safety*: the faults stay on, and the oracle's checks must hold to the end.
*Liveness*: after the moves the faults stop, and the cluster must come to what `liveness` says.
"""

import re
import time
from collections import Counter
from datetime import timedelta
from enum import StrEnum, auto
from functools import partial
from hashlib import blake2b

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.trace.recording import build_trace_line
from tests.kits.driver.planning_counts import Compared, compared_by, planning_of
from tests.proofs.simulation import budget, liveness
from tests.proofs.simulation.acts import act
from tests.proofs.simulation.jobs import liveness as jobs_liveness
from tests.proofs.simulation.jobs.oracle import JobsOracle
from tests.proofs.simulation.jobs.schedule import Scenario
from tests.proofs.simulation.jobs.world import JobsWorld
from tests.proofs.simulation.kills import KILL, KilledWorld
from tests.proofs.simulation.lasting.pools import PoolWorld
from tests.proofs.simulation.lasting.schedule import Lasting, Service
from tests.proofs.simulation.lasting.services import ServiceWorld
from tests.proofs.simulation.lasting.world import NoOracle
from tests.proofs.simulation.lists import liveness as lists_liveness
from tests.proofs.simulation.lists.schedule import Listed
from tests.proofs.simulation.lists.world import ListOracle, ListWorld
from tests.proofs.simulation.nights.schedule import Night
from tests.proofs.simulation.nights.world import NightOracle, NightWorld
from tests.proofs.simulation.oracle import Oracle
from tests.proofs.simulation.schedule import Life
from tests.proofs.simulation.updates.schedule import Adverse, Updated
from tests.proofs.simulation.updates.world import UpdateWorld
from tests.proofs.simulation.world import SimulatedWorld

STORY_LINES = 14
FAULTS_GO_ON = 400.0
"""Seconds that a life in safety mode goes on after its last move."""
_encode = msgspec.msgpack.Encoder(order="deterministic", enc_hook=repr).encode


class Mode(StrEnum):
    SAFETY = auto()
    LIVENESS = auto()


class Failure(Struct, frozen=True):
    """What did not hold, during which move, and the last lines of the story."""

    kind: str
    text: str
    move: str
    story: tuple[str, ...]


class Outcome(Struct, frozen=True):
    life: Life
    mode: Mode
    failure: Failure | None
    moves: int
    messages: int
    virtual_seconds: float
    counts: dict[str, int]
    fired: dict[str, str]
    compared: Compared
    found: liveness.Found
    digest: str = ""


def run(life, mode, *, moves=None, faults=None, plans_alone=False, digest=False):
    """`moves`, `faults`: only those of these names; None: all. `plans_alone`: check only whether
    each cycle's plan is that of all nodes. `digest`: with a fingerprint of every message."""
    kind, judge, show = _parts(life)
    world, trace = kind(life, faults, plans_alone=plans_alone), TraceDigest()
    if digest:
        world.cluster.record(trace)
    oracle = judge(world, plans_alone=plans_alone)
    begun, doing, done = world.now, "the beginning", Counter()
    found, failure = liveness.Found(), None
    try:
        world.settle()
        for move in life.moves:
            if moves is None or move.name in moves:
                doing = move.name
                _one_move(world, oracle, move)
                done[f"move: {move.kind}"] += 1
        doing = "after the moves"
        world.settle()
        if mode is Mode.LIVENESS:
            found = show(world)
        else:
            world.run(FAULTS_GO_ON)
        oracle.check()
    except Exception as error:
        failure = Failure(type(error).__name__, str(error), doing, _story(world, str(error)))
    finally:
        world.faults.on = False
        world.close()
    return Outcome(
        life=life,
        mode=mode,
        failure=failure,
        moves=done.total(),
        messages=world.cluster.handled,
        virtual_seconds=(world.now - begun).total_seconds(),
        counts=dict(done + world.faults.counts),
        fired=world.faults.fired,
        compared=compared_by(planning_of(world.cluster)),
        found=found,
        digest=str(trace) if digest else "",
    )


def _parts(life):
    """Its world, its oracle, and what shows its liveness."""
    if isinstance(life, budget.Rented):
        return budget.RentedWorld, JobsOracle, budget.show
    if isinstance(life, Lasting):
        kind = {Service: ServiceWorld, Updated: UpdateWorld, Adverse: UpdateWorld}
        kind = kind.get(type(life), PoolWorld)
        return kind, NoOracle, kind.show
    if isinstance(life, Listed):
        return ListWorld, ListOracle, lists_liveness.show
    if isinstance(life, Night):
        return NightWorld, NightOracle, jobs_liveness.show
    if isinstance(life, Scenario):
        return JobsWorld, JobsOracle, jobs_liveness.show
    is_killed = any(move.kind == KILL for move in life.moves)
    return KilledWorld if is_killed else SimulatedWorld, Oracle, liveness.show


def _one_move(world, oracle, move):
    wait = (world.life.start - world.now) + timedelta(seconds=move.at)
    if wait > timedelta(0):
        world.run(wait)
    if move.kind == KILL:
        world.kill(oracle, move)
    elif isinstance(world.life, Lasting):
        world.play(move)
    else:
        act(world, move)
    if move.name in world.life.halfway:
        world.take_turns(world.life.halfway[move.name])
    else:
        world.settle()
        oracle.check()


def _story(world, text):
    """The last lines of the node that the failure names, or of the driver."""
    named = [node for node in world.cluster.state.nodes if re.search(rf"\b{node}\b", text)]
    if named:
        return tuple(world.cluster.story(min(named))[-STORY_LINES:])
    return tuple(str(event.text) for event in world.cluster.events[-STORY_LINES:])


class TraceDigest:
    """A trace whose text is a hash of every message and of what it led to."""

    def __init__(self):
        self._handled = []

    def add(self, message, handled):
        # Only collect here, because the driver's actor would log an exception and continue.
        self._handled.append((message, handled))

    def __str__(self):
        digest = blake2b(digest_size=16)
        for message, handled in self._handled:
            try:
                said = _encode(message)
            except TypeError, ValueError:  # Nonsense; its text can be encoded.
                said = repr(message).encode("utf-8", "backslashreplace")
            digest.update(_encode((type(message).__name__, build_trace_line(said, handled))))
        return digest.hexdigest()


def shrink(outcome, seconds=60.0):
    """The smallest life found in that time that fails in the same way: its outcome, and the names of
    the moves and faults that are left."""
    deadline = time.monotonic() + seconds
    best = outcome

    def fails(moves, faults):
        nonlocal best
        found = run(outcome.life, outcome.mode, moves=moves, faults=faults)
        if found.failure is None or _kind(found.failure) != _kind(outcome.failure):
            return False
        best = found
        return True

    def fewer(names, still_fails):
        """Without halves, then quarters, and so on, as long as it still fails."""
        size = len(names)
        while size > 0:
            at = 0
            while at < len(names) and time.monotonic() < deadline:
                left = names[:at] + names[at + size :]
                if still_fails(left):
                    names = left
                else:
                    at += size
            size //= 2
        return names

    moves, faults, before = [move.name for move in outcome.life.moves], None, None
    while before != (moves, faults):
        before = moves, faults
        moves = fewer(moves, partial(fails, faults=faults))
        faults = fewer(list(best.fired), partial(fails, moves))
    return best, moves, faults


def _kind(failure):
    """Two failures are the same if their first words are, but for numbers."""
    return failure.kind, re.sub(r"[^a-z ]", "", failure.text.lower())[:30]

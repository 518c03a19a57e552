"""Traces for tests, and `trace` and `replay` run in this process.

A `Recording` is the production driver, host and writer, pumped by hand on a clock that is stepped, so
every time in the file is known.  Effects are not executed: the test answers them.
"""

import contextlib
import io
from datetime import UTC, datetime, timedelta

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.driver.actor import DriverActor
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runtime.host import RuntimeHost
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.timers import ManualTimers
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import (
    Disposition,
    EffectError,
    ExecutorResult,
    NodeLost,
    NodeObserved,
    SafetyTick,
    StartBootstrap,
    SwactorJoined,
)
from tests.kits.driver.replies import (
    simulated_outcome,
    simulated_session_id,
)

START = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
POLICY = RetryPolicy(jitter=0.0, seed=11)


class Said(Struct, frozen=True):
    """What a command printed, and its exit code."""

    code: int
    out: str
    err: str


def run_verb(*words):
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main([str(word) for word in words])
    return Said(code, out.getvalue(), err.getvalue())


def trace(*arguments):
    return run_verb("trace", *arguments)


class Effects:
    """An executor that takes every effect, or refuses it with the text in `refuses`."""

    def __init__(self):
        self.taken = []
        self.refuses = None
        self.withdraw = self.expire = lambda operation: False

    def submit(self, effect):
        if self.refuses is not None:
            raise RuntimeError(self.refuses)
        self.taken.append(effect)

    def retire(self, attempt):
        pass


class Recording:
    """One traced run of group `g`.  Each step returns the effects that were dispatched."""

    def __init__(self, path, desired=None, policy=POLICY):
        desired = desired if desired is not None else shape(group(count=2))
        self.path = path
        self.clock = ManualClock(START)
        self.timers = ManualTimers(self.clock)
        self.effects = Effects()
        self.writer = TraceWriter(path, shape=desired, policy=policy, started_at=START)
        rest = Subscriptions(), lambda _: None, policy.stable_after
        self.host = RuntimeHost(self.clock, self.timers, *rest)
        self.driver = Driver(desired, policy)
        self.actor = DriverActor(
            ActorSystem("recording", self.clock), self.driver, self.host, self.host.trace_message
        )
        self.host.connect(self.actor, self.driver, self.effects, self.writer)

    def tell(self, *messages):
        for message in messages:
            self.actor.tell(message)
        while self.actor.handle_one_message():
            pass
        taken, self.effects.taken = self.effects.taken, []
        return taken

    def wait(self, seconds):
        """Let time pass; each timer fires at its moment."""
        end = self.clock.now() + timedelta(seconds=seconds)
        taken = []
        while (due := self.timers.next_due()) is not None and due <= end:
            self.clock.set(max(due, self.clock.now()))
            self.timers.fire_due()
            taken += self.tell()
        self.clock.set(end)
        return taken

    def begin(self):
        return self.tell(SafetyTick())

    def answer(self, effect):
        return self.tell(ExecutorResult(effect.node, effect.operation, simulated_outcome(effect)))

    def fail(self, effect, reason, how=Disposition.DEFINITE):
        error = EffectError(reason, how)
        return self.tell(ExecutorResult(effect.node, effect.operation, error=error))

    def observe(self, effect, observation):
        return self.tell(NodeObserved(effect.node, effect.operation.attempt, observation))

    def join(self, start):
        return self.observe(
            start, SwactorJoined(simulated_session_id(start), f"swactor-{start.node}")
        )

    def lose(self, effect, reason):
        return self.observe(effect, NodeLost(reason))

    def settle(self, effects):
        """Let everything succeed until nothing more is dispatched."""
        waiting = list(effects)
        while waiting:
            effect = waiting.pop(0)
            waiting += self.answer(effect)
            if isinstance(effect.command, StartBootstrap):
                waiting += self.join(effect)

    def close(self):
        self.writer.close()
        return self.path


def damage_header(path):
    """Give its shape another run than its groups have; the writer never does that."""
    header, rest = path.read_bytes().split(b"\n", 1)
    fields = msgspec.json.decode(header)
    fields["shape"]["run_id"] = 9
    path.write_bytes(msgspec.json.encode(fields) + b"\n" + rest)

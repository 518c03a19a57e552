"""The world of a scenario with jobs: its faults, its own moves, its kills and its traces."""

import tempfile
from datetime import timedelta
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.store import first_state
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.messages.ids import attempt_identity
from cluster_reconciler.messages.lives import ANY_LIFE
from tests.proofs.simulation.acts import ACTS, to_a_node
from tests.proofs.simulation.jobs.laws import Laws
from tests.proofs.simulation.jobs.provider import CALL_FAULTS, ENDS, FOR_LONG, JobsProvider
from tests.proofs.simulation.machines import live_out
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.stored import StoredWorld

JOINS = ("joins late", "joins late", "never joins", "dies soon")
"""What the session of a life can do instead of joining at once."""


def _order(world, verb, name, snapshot):
    code = {name.partition("-")[0]: snapshot} if verb in ("restart", "update") else {}
    world.cluster.tell(msg.OrderNodes(verb, (name,), code))


def _abandon(world, _provider, identity):
    world.cluster.observe(identity.node, identity.attempt, msg.OutputsAbandoned())


def _exit(world, nth, code):
    if running := world.provider.lives.running:
        world.provider.exit(running[nth % len(running)].identity, code)


class JobsWorld(StoredWorld):
    call_faults, provider_type, laws_type = CALL_FAULTS, JobsProvider, Laws
    acts = ACTS | {"order": _order, "abandon": to_a_node(_abandon), "exit": _exit}

    def __init__(self, life, keep=None, **options):
        self.laws = self.laws_type(self, life.shape)
        self._lasting = {}
        """By call and attempt: a fault that lasts, and until when."""
        self._folder = self._trace = None
        super().__init__(life, keep, **options)

    # -- faults -----------------------------------------------------------------------------------

    def call_fault(self, call, provider):
        what, until = self._lasting.get((call.kind, call.identity), (None, self.now))
        if until <= self.now or not self.faults.on:
            what = super().call_fault(call, provider)
            if what in FOR_LONG:
                until = self.now + timedelta(seconds=FOR_LONG[what])
                self._lasting[call.kind, call.identity] = what, until
        return what

    def judge_stop(self, node_id, node):
        """A stop has failed if the driver says so, whether the call or its reply was at fault."""
        identity, life = attempt_identity(RUN, node_id, node.attempt), node.life
        if node.cancel_failures:
            self.laws.stop_failed(identity)
        if life is not None and life.number == ANY_LIFE and life.end is not None:
            self.laws.stopped_unnumbered(identity)

    def session_fate(self, call, provider):
        if call.argument.life is None:
            return super().session_fate(call, provider)
        name = self._next_name("session", call.identity.node, call.identity.attempt)
        fate = self.faults.decide(name, "session", self.life.rates["fates"] // 2, JOINS)
        if fate is not None:
            live_out(self, provider, call.identity, fate)
        return fate

    def end_of(self, life):
        """After how many seconds it ends, why, and with which exit code; None: it serves."""
        name = self._next_name("life", life.identity.node, life.identity.attempt)
        rate = 100 + self.life.rates["fates"]
        if fate := self.faults.decide(name, "life", rate, (*ENDS, "fails soon", "fails soon")):
            return ENDS[fate]
        if life.session.life.is_setup or life.session.boot.lifecycle.is_job:
            return self.chance.pick(f"{name}/takes", (0.4, 1.0, 3.0, 12.0)), msg.EndCause.EXIT, 0
        return None

    def _deliver(self, name, what, message, spoil=None):
        """A session's reports come over a stream. If that breaks, its provider attaches again and
        repeats the end, so an end may be late but is not lost. Nor does a provider lie."""
        is_end = type(getattr(message, "observation", None)) is msg.CommandEnded
        if (is_end and what == "lost") or what == "told as absent":
            what = "late"
        super()._deliver(name, what, message, spoil)

    # -- kills ------------------------------------------------------------------------------------

    def _write(self):
        super()._write()
        self.laws.written(self._files[-1])

    def kill(self, oracle, move):
        at_next_deadline, steps, file, listing, down, edited = move.values
        self._step_on(move.name, at_next_deadline, steps)
        self.faults.counts[f"killed, the file is {file}"] += 1
        if file == "up to date":
            self._write()
        shape = self.cluster.desired
        if edited is not None and not self.drained:
            shape = replace(edited, generation=shape.generation + 1)
        # As from a shape file: only the state file knows the orders.
        shape = replace(shape, stopped=(), restarts={}, restart_lives={}, code={})
        stored, listings = self._take_down(move.name, file, listing, down)
        self.laws.wants(shape)
        if file in ("stale", "lost"):
            self.laws.forgotten(stored)
            self.excused |= self.laws.lost_places
        first = first_state.build_takeover_state(stored, listings, shape, refused=stored is None)
        self.check_trace()
        self._start_process(first.shape, first)
        self.begin_trace(first.inherited)
        oracle.restarted()

    # -- traces -----------------------------------------------------------------------------------

    def begin_trace(self, inherited=None):
        if not self.life.traced:
            return
        cluster, self._folder = self.cluster, self._folder or tempfile.TemporaryDirectory()
        self._trace = TraceWriter(
            Path(self._folder.name) / "trace.jsonl",
            shape=cluster.desired,
            policy=self.life.retry,
            started_at=self.now,
            first_attempt=cluster.state.next_attempt_id,
            inherited=inherited,
            paid=cluster._driver.policies.budget.paid,
        )
        cluster.record(self._trace)

    def check_trace(self):
        """The trace of the process that ends now must lead to the same state."""
        if (trace := self._trace) is None:
            return
        self._trace = None
        trace.close()
        header, *lines = read_trace(trace.path)
        replay = Replay(header)
        self.laws.seen["law: a line replayed"] += sum(1 for _ in replay.run(lines))
        assert replay.difference is None, f"the trace does not replay: {replay.difference}"
        assert replay.state == self.cluster.state, "the trace replays to another state"

    def close(self):
        super().close()
        self.faults.counts.update(self.laws.seen)
        if self._trace is not None:
            self._trace.close()
        if self._folder is not None:
            self._folder.cleanup()


def every_kind():
    """The faults and laws that many scenarios must have met."""
    calls = (CallKind.STOP_COMMAND, CallKind.FETCH_OUTPUTS)
    laws = ("a success", "a destroy", "an epoch", "parallel")
    groups = {**{kind: CALL_FAULTS[kind] for kind in calls}, "life": ENDS, "law": laws}
    return sorted({f"{kind}: {what}" for kind, options in groups.items() for what in options})

"""One attempt on a scripted provider, and whole executors that a test steps."""

from datetime import UTC, datetime, timedelta

from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.spawning import SteppingSpawner
from cluster_reconciler.executors import Executors, MemoryProvider, SwarmTicket
from cluster_reconciler.executors.operations.checked_provider import CallFailed, CheckedProvider
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.executors.operations.session_context import SessionCallbacks, SessionIds
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapConvergenceObserved,
    BootstrapSessionSpec,
    BootstrapStarted,
    CancelBootstrap,
    CreateLease,
    DesiredNodeShape,
    DestroyHandle,
    DestroyLease,
    ExecutorResult,
    LeaseCreated,
    LeaseFacts,
    LocalEndpoint,
    LogicalNodeSpec,
    LookupEndpoint,
    OperationId,
    PlannedEffect,
    StartBootstrap,
    SwarmJoinSpec,
)

T0 = datetime(2026, 1, 1, tzinfo=UTC)
RUN, NODE, MEMORY = 7, "g-0", "memory"
IDENTITY = AttemptIdentity(RUN, NODE, 1)
FACTS = LeaseFacts(MEMORY, "memory-7-g-0-1")
FOUND = LeaseCreated(FACTS, LocalEndpoint("memory/memory-7-g-0-1"))
FIRST, SECOND = ((1 << 20) + number for number in (1, 2))
"""The ids of the first attempt's sessions."""
STARTED = BootstrapStarted(FIRST)


def spec(node=NODE, provider=MEMORY, image=""):
    return LogicalNodeSpec(RUN, node, "g", "worker", provider, DesiredNodeShape(image=image))


def session(join=None, **boot):
    endpoint, join = LocalEndpoint("here"), join or SwarmJoinSpec()
    return BootstrapSessionSpec(RUN, NODE, FACTS.lease_id, endpoint, BootSpec(**boot), join)


CREATE, ADOPT_LEASE = CreateLease(spec()), CreateLease(spec(), adopt_only=True)
START, ADOPT_SESSION = StartBootstrap(session()), StartBootstrap(session(), adopt_only=True)
LOOK_UP = LookupEndpoint(FACTS)
HAND_OVER = BootstrapConvergenceObserved(FIRST, "s")
CANCEL = CancelBootstrap(FIRST)
DESTROY = DestroyLease(DestroyHandle(MEMORY, FACTS.lease_id))


def effect(sequence, command, attempt=1, node=NODE):
    return PlannedEffect(node, OperationId(attempt, sequence), command)


def create(sequence, attempt=1, node=NODE, **wants):
    return effect(sequence, CreateLease(spec(node, **wants)), attempt, node)


def ticket(_identity):
    return SwarmTicket("127.0.0.1:1", "swarm-token")


class Attempt:
    """One attempt, on a provider that needs `settle` seconds to show what is new."""

    def __init__(self, settle=0, read_lag=0, **options):
        self.clock = ManualClock(T0)
        self.provider = MemoryProvider(now=self.clock.now, settle_time=settle, **options)
        self.provider.read_lag = timedelta(seconds=read_lag)
        self.script, self.world = self.provider.script, self.provider.world
        self.errors, self.observed, self.lines, self.dropped = [], [], [], []
        self.over = False
        listener = SessionCallbacks(
            observed=self.observed.append,
            output=lambda _identity, *line: self.lines.append(line),
            ticket=ticket,
            is_over=lambda: self.over,
            dropped=lambda _identity, text: self.dropped.append(text),
        )
        checked = CheckedProvider(self.provider, MEMORY, IDENTITY)
        settle, now = self.provider.settle_time, self.clock.now
        self.provisioner = Provisioner(IDENTITY, checked, settle, now, SessionIds(), listener)

    def asks(self, *steps):
        """The outcome of each command, or the disposition of its error.

        A number among them lets so many seconds pass.  A call that kills its thread gives None.
        """
        answers = []
        for step in steps:
            if isinstance(step, int | float):
                self.wait(step)
                continue
            try:
                answers.append(self.provisioner.carry_out(step))
            except CallFailed as failed:
                self.errors.append(failed.error)
                answers.append(failed.error.disposition)
            except SystemExit:
                self.provisioner.record_interruption()
                answers.append(None)
        return answers

    def wait(self, seconds):
        self.clock.advance(timedelta(seconds=seconds))

    @property
    def story(self):
        return self.world.story()

    @property
    def news(self):
        return [observed.observation for observed in self.observed]


class Rig:
    """Executors on a memory provider, with a clock that only the test moves."""

    def __init__(self, settle=0, spawner=None, reply=None, **options):
        self.clock = ManualClock(T0)
        self.provider = MemoryProvider(now=self.clock.now, settle_time=settle)
        self.script, self.world = self.provider.script, self.provider.world
        system = ActorSystem("test", self.clock, ticks=lambda: 0.0)
        self.spawner = spawner or SteppingSpawner(system)
        self.answers, self.observed = [], []
        told = self.spawner, reply or self.hear, self.clock.now, ticket
        self.executors = Executors(RUN, [self.provider], *told, **options)

    def hear(self, message):
        heard = self.answers if isinstance(message, ExecutorResult) else self.observed
        heard.append(message)

    def pump(self):
        while self.spawner.pump():
            pass

    def submit(self, *effects):
        """Submit each effect and let it run."""
        for each in effects:
            self.executors.submit(each)
            self.pump()

    def run(self, effect):
        """Submit the effect, let it run, and return its one outcome or error."""
        before = len(self.answers)
        self.submit(effect)
        [answer] = self.answers[before:]
        assert (answer.node, answer.operation) == (effect.node, effect.operation)
        return answer.outcome if answer.outcome is not None else answer.error

    def during(self, calls, act):
        """Call `act` inside the next of these calls, before its effect."""

        def fault(_call, effect):
            act()
            return effect()

        calls.play(fault)

    @property
    def sequences(self):
        return [answer.operation.sequence for answer in self.answers]

    @property
    def outcomes(self):
        return [answer.outcome for answer in self.answers]

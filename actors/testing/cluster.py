"""A driver for tests: the real one, in the test's thread, on a clock that the test moves.

A test puts messages in, lets the driver handle them, and looks at the effects and the state.  The
invariants are checked at every step.

```python
cluster = SteppingCluster(shape, retry=RetryPolicy(jitter=0.0))
[create] = cluster.drive()
cluster.succeed(create, LeaseCreated(lease, endpoint))
[start] = cluster.drive()
```
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta

from cluster_reconciler.actors.driver.carry_out import carry_out
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.interfaces import Executor
from cluster_reconciler.actors.driver.outputs import Output
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.driver_actor import DriverActor
from cluster_reconciler.actors.runtime.errors import DriverDied, possibly_left
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.trace.format import ExecutorCall
from cluster_reconciler.actors.trace.recording import TraceRecording
from cluster_reconciler.decider import ClusterState, ReconcilePlan, RetryPolicy, is_converged, later
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    DeadlineDue,
    Disposition,
    EffectError,
    ExecutorResult,
    LogicalNodeId,
    NodeAttemptId,
    NodeObservation,
    NodeObserved,
    OperationId,
    OperationOutcome,
    PlannedEffect,
    SafetyTick,
    Trigger,
)

__all__ = ["DEFAULT_START", "InvariantBroken", "Reentered", "SteppingCluster"]

DEFAULT_START = datetime(2026, 1, 1, tzinfo=UTC)

DRIVE_MAX = 1_000_000
"""The most messages that one `drive` handles before it reports an endless loop."""


class Reentered(RuntimeError):
    """A test tried to step the cluster from a callback that runs within another step."""


class _World:
    """Gives a reconciler under test a fake clock, and records its provider calls, timer and
    events.
    """

    tell: Callable[[object], None]
    note: Callable[[ClusterEvent], None]
    """A function that adds an event to the node history.  It is set once the driver's actor exists.
    """

    def __init__(self, start: datetime, executor: Executor | None) -> None:
        self.clock = ManualClock(start)
        self.executor = executor
        self.recording: TraceRecording | None = None
        self.wake: datetime | None = None
        self.dispatched: list[PlannedEffect] = []
        self.events: list[ClusterEvent] = []
        self.passes = 0

    def tell_driver(self, message: object) -> None:
        self.tell(message)

    def wake_at(self, moment: datetime | None) -> None:
        self.wake = moment
        if self.recording is not None:
            self.recording.woken_at(moment)

    def happened(self, event: ClusterEvent) -> None:
        self.events.append(event)
        self.note(event)

    def pass_done(self, _generation: int, _converged: bool) -> None:
        self.passes += 1

    def submit(self, effect: PlannedEffect) -> ExecutorResult | None:
        """Hand a planned provider call to the executor, and return the immediate result, if any.

        The call is also appended to `self.dispatched`, unless the executor raises.
        """
        answer = None
        if self.executor is not None:
            submit = self.executor.submit
            answer = self.recording.submit(effect, submit) if self.recording else submit(effect)
        self.dispatched.append(effect)
        return answer

    def withdraw(self, operation: OperationId) -> bool:
        return self._ask(ExecutorCall.WITHDRAW, operation)

    def expire(self, operation: OperationId) -> bool:
        return self._ask(ExecutorCall.EXPIRE, operation)

    def retire(self, identity: AttemptIdentity) -> None:
        if (retire := getattr(self.executor, "retire", None)) is not None:
            retire(identity.attempt)

    def _ask(self, call: ExecutorCall, operation: OperationId) -> bool:
        """Try to cancel a provider operation through the executor, and return whether that worked.

        `call` says which method of the executor to use, `withdraw` or `expire`.  Both are optional,
        and the result is False if the method is missing.
        """
        if (ask := getattr(self.executor, call, None)) is None:
            return False
        return bool(self.recording.ask(call, operation, ask) if self.recording else ask(operation))


class SteppingCluster:
    """A cluster for tests, which runs the real reconciler one message at a time, without threads.

    The first plan is made when the test calls `step` or `drive`.
    """

    def __init__(
        self,
        shape: ClusterShape,
        *,
        retry: RetryPolicy | None = None,
        start: datetime = DEFAULT_START,
        executor: Executor | None = None,
        safety_tick: timedelta | float | None = None,
        first_attempt: int = 1,
        check_invariants: bool = True,
    ) -> None:
        """Create a test cluster with the configuration `shape`, and a fake clock set to `start`.

        Args:
            executor: carries out provider calls through its method `submit(effect)`.  The methods
                `withdraw`, `expire` and `retire` are optional.  If None, calls are only recorded.
            safety_tick: how often to reconcile even if nothing has happened.  None means never.

        Raises:
            ShapeError: `shape` is invalid.
            ValueError: `safety_tick` is not positive, `first_attempt` is below 1, or `start` has
                no time zone.
        """
        if safety_tick is not None:
            safety_tick = duration("safety_tick", safety_tick, above=timedelta(0))
        if first_attempt < 1:
            raise ValueError(f"first_attempt must be at least 1, found {first_attempt}")
        if start.tzinfo is None:
            raise ValueError(f"start must be an aware time, found the naive {start}")
        self._world = _World(start, executor)
        self._tick = safety_tick
        self._next_tick = later(start, safety_tick) if safety_tick is not None else None
        self._stepping = False
        self._driver = Driver(
            shape,
            retry if retry is not None else RetryPolicy(),
            first_attempt=first_attempt,
            check_invariants=check_invariants,
        )
        system = ActorSystem("stepping", self._world.clock, ticks=lambda: 0.0)
        self._actor = DriverActor(system, self._driver, self._world, self._after)
        self._world.note = self._actor.note
        self._world.tell = self._actor.tell
        self._carry_out(self._driver.handle(Trigger(), start))

    # -- stepping ---------------------------------------------------------------------------------

    def step(self) -> list[PlannedEffect]:
        """Handle one queued message, and return the provider operations that it started.

        Raises:
            InvariantBroken: an invariant does not hold.
            DriverDied: an exception such as SystemExit has ended the driver.
        """
        self._refuse_reentry()
        self._stepping = True
        try:
            self._actor.pump_one()
        finally:
            self._stepping = False
        self._refuse_when_over()
        dispatched, self._world.dispatched = self._world.dispatched, []
        return dispatched

    def drive(self) -> list[PlannedEffect]:
        """Handle messages until none is left, and return the provider calls that they started."""
        self._refuse_reentry()
        self._refuse_when_over()
        dispatched: list[PlannedEffect] = []
        for _ in range(DRIVE_MAX):
            if self._actor.depth == 0:
                return dispatched
            dispatched.extend(self.step())
        raise AssertionError(f"the driver does not come to rest: {self.events[-20:]}")

    def advance(self, seconds: float | timedelta) -> list[PlannedEffect]:
        """Move the test clock forward, and return the provider operations that began meanwhile.

        Each timer on the way fires at its exact time, and only then are queued messages handled.
        Call `drive` first if they should be handled before the clock moves.

        Raises ValueError if `seconds` is negative or not a valid duration.
        """
        self._refuse_reentry()
        wait = duration("seconds", seconds, least=None)
        if wait < timedelta(0):
            raise ValueError(f"the clock cannot go back: asked to advance by {wait}")
        end = later(self.now, wait)
        dispatched: list[PlannedEffect] = []
        while (due := self.due_at) is not None and due <= end:
            self._world.clock.set(max(due, self.now))
            self._fire(self.now)
            dispatched.extend(self.drive())
            if due >= end and self.due_at == due:
                break  # The clock cannot go beyond END_OF_TIME, so this would repeat for ever.
        self._world.clock.set(max(end, self.now))
        return dispatched

    @property
    def due_at(self) -> datetime | None:
        """Return when the reconciler's next timer fires, or None if no timer is set."""
        return min(
            (at for at in (self._world.wake, self._next_tick) if at is not None), default=None
        )

    def _fire(self, now: datetime) -> None:
        if self._world.wake is not None and self._world.wake <= now:
            self._world.wake = None
            self.tell(DeadlineDue())
        if self._next_tick is not None and self._tick is not None and self._next_tick <= now:
            self._next_tick = later(now, self._tick)
            self.tell(SafetyTick())

    def _after(self, message: object) -> None:
        """Do nothing.  Subclasses override this hook, which runs after every message."""

    def _carry_out(self, outputs: Sequence[Output]) -> None:
        carry_out(outputs, self._driver, self.now, self._world)

    def _refuse_reentry(self) -> None:
        if self._stepping:
            raise Reentered("the driver is handling a message: tell it something instead")

    def _refuse_when_over(self) -> None:
        if self._actor.broken is not None:
            raise self._actor.broken
        if self._actor.death is not None:
            reason = f"actor driver died: {self._actor.death}"
            raise DriverDied(reason, possibly_left(self.state))

    # -- messages ---------------------------------------------------------------------------------

    def tell(self, message: object) -> None:
        """Queue a message of any type for the reconciler."""
        self._actor.tell(message)

    def succeed(self, effect: PlannedEffect, outcome: OperationOutcome) -> None:
        """Queue a message telling the driver that this operation has succeeded with `outcome`."""
        self.tell(ExecutorResult(effect.node, effect.operation, outcome=outcome))

    def fail(
        self,
        effect: PlannedEffect,
        reason: str,
        ambiguous: bool = False,
        attempt_ending: bool = False,
        retry_after: timedelta | float | None = None,
    ) -> None:
        """Queue a message telling the driver that this operation has failed."""
        disposition = Disposition.AMBIGUOUS if ambiguous else Disposition.DEFINITE
        if attempt_ending:
            disposition = Disposition.ATTEMPT_ENDING
        if retry_after is not None:
            retry_after = duration("retry_after", retry_after)
        error = EffectError(reason, disposition, retry_after)
        self.tell(ExecutorResult(effect.node, effect.operation, error=error))

    def observe(self, node_id: str, attempt: int, observation: NodeObservation) -> None:
        """Queue a report about a node for the driver, for example that the node is lost."""
        self.tell(NodeObserved(LogicalNodeId(node_id), NodeAttemptId(attempt), observation))

    def trigger(self) -> None:
        """Queue a message that asks the driver for a reconcile pass."""
        self.tell(Trigger())

    def update_desired(self, shape: ClusterShape) -> None:
        """Change the cluster's desired configuration immediately, ahead of any queued messages.

        Raises ShapeRefused if the reconciler rejects `shape`.
        """
        self._carry_out(self._driver.offer(shape, self.now))

    # -- what came out ----------------------------------------------------------------------------

    @property
    def events(self) -> tuple[ClusterEvent, ...]:
        """Return the events that the reconciler has emitted, oldest first."""
        return tuple(self._world.events)

    def forget_events(self) -> None:
        """Clear `events`, which grows in long runs."""
        self._world.events.clear()

    @property
    def passes(self) -> int:
        """Return the number of completed reconcile passes."""
        return self._world.passes

    @property
    def state(self) -> ClusterState:
        """Return a copy of what the reconciler knows about the cluster."""
        return self._driver.state.copied()

    @property
    def plan(self) -> ReconcilePlan | None:
        """Return the reconciler's latest plan, or None if it has made none."""
        return self._driver.planning.named()

    @property
    def requeue_at(self) -> datetime | None:
        """Return when the reconciler intends to plan again, or None."""
        return self.plan.requeue_at if self.plan is not None else None

    @property
    def converged(self) -> bool:
        """Return whether the cluster has reached its desired state."""
        return is_converged(self._driver.state, self._driver.desired)

    @property
    def queued(self) -> bool:
        """Return whether a reconcile pass is queued."""
        return self._driver.queued

    @property
    def desired(self) -> ClusterShape:
        """Return the latest cluster configuration that the reconciler has accepted."""
        return self._driver.desired.shape

    @property
    def now(self) -> datetime:
        """Return the time of the test's clock."""
        return self._world.clock.now()

    def status(self) -> ClusterStatus:
        """Return the status that a user would see."""
        return self._driver.status(self.now)

    def story(self, node_id: str) -> list[str]:
        """Return the messages and events of one node as text, oldest first."""
        return self._actor.story(LogicalNodeId(node_id))

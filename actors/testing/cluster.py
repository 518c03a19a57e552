"""A driver for tests: the real one, in the test's thread, on a clock that the test moves.

A test puts messages in, lets the driver handle them, and looks at the effects and the state.  The
invariants are checked at every step.

```python
cluster = SteppingCluster(shape, retry=RetryPolicy(jitter=0.0))
[create] = cluster.drive()
cluster.succeed(create, LeaseCreated(lease, endpoint))
[start] = cluster.drive()
```

It is also a `ClusterLike`, so a program's own code can give it orders and wait for it.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Literal, Protocol, Self

from cluster_reconciler.actors.driver.carry_out import carry_out
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.interfaces import Asked, Executor, StatusQuery, UpdateRetry
from cluster_reconciler.actors.driver.job_ends import JobEnds
from cluster_reconciler.actors.driver.outputs import Output
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.arguments import is_judged_by_host, refuse_wrong_kind
from cluster_reconciler.actors.runtime.drain_time import default_limit, time_to_wait
from cluster_reconciler.actors.runtime.draining import specs_to_stop
from cluster_reconciler.actors.runtime.driver_actor import DriverActor
from cluster_reconciler.actors.runtime.errors import (
    ClusterClosed,
    ClusterError,
    DrainIncomplete,
    DriverDied,
    LeftLease,
    NotConverged,
    NotFinished,
    possibly_left,
)
from cluster_reconciler.actors.runtime.orders import (
    NO_JOB,
    Orders,
    abandonments,
    refuse_if_failed,
    refuse_if_spent,
    seeded,
)
from cluster_reconciler.actors.runtime.receiver import Receiver
from cluster_reconciler.actors.runtime.shape_edits import as_sent
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions, UnreadEvents
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import END_OF_TIME, ManualClock
from cluster_reconciler.actors.testing.events import Events, SteppedDelivery
from cluster_reconciler.actors.trace.format import ExecutorCall
from cluster_reconciler.actors.trace.recording import TraceRecording
from cluster_reconciler.decider import (
    ClusterState,
    ExpandedShape,
    ReconcilePlan,
    RetryPolicy,
    is_converged,
    later,
)
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.outages import Unchecked
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    CommandEnded,
    DeadlineDue,
    Disposition,
    Drain,
    EffectError,
    EndCause,
    ExecutorResult,
    LifeEnd,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
    NodeGroupId,
    NodeObservation,
    NodeObserved,
    OperationId,
    OperationOutcome,
    OrderNodes,
    PlannedEffect,
    SafetyTick,
    Trigger,
    UpdateDesired,
)

__all__ = ["DEFAULT_START", "InvariantBroken", "Reentered", "SteppingCluster"]

DEFAULT_START = datetime(2026, 1, 1, tzinfo=UTC)

DRIVE_MAX = 1_000_000
"""The most messages that one `drive` handles before it reports an endless loop."""
NO_COMMAND = "{} runs no job's command; step the cluster until it has started"

WAIT_MAX = timedelta(days=1)
"""The simulated time after which a wait without a timeout fails, so that no test hangs."""


class Surroundings(Protocol):
    """The simulated executors and providers that must run while a test cluster waits."""

    @property
    def due_at(self) -> datetime | None:
        """Return the next time at which anything is scheduled, or None."""

    def run(self, seconds: timedelta) -> None:
        """Advance the clock, and do all work that is due on the way."""

    def end_command(self, node_id: str, code: int) -> None:
        """Make a node's command exit with this code."""

    def close(self) -> None:
        """End the provider calls that wait for simulated time."""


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

    def __init__(
        self, start: datetime, executor: Executor | None, on_event: Receiver | None
    ) -> None:
        self.clock = ManualClock(start)
        self.executor = executor
        self.recording: TraceRecording | None = None
        self.wake: datetime | None = None
        self.dispatched: list[PlannedEffect] = []
        self.events: list[ClusterEvent] = []
        self.subscriptions = Subscriptions()
        self.delivery = SteppedDelivery(on_event)
        self.held: list[ClusterEvent] = []
        """The FINISHED event of the current message, which must follow the last RESULT event."""
        self.passes = 0

    def tell_driver(self, message: object) -> None:
        self.tell(message)

    def wake_at(self, moment: datetime | None) -> None:
        self.wake = moment
        if self.recording is not None:
            self.recording.woken_at(moment)

    def happened(self, event: ClusterEvent) -> None:
        self.note(event)
        if event.kind is EventKind.FINISHED:
            self.held.append(event)
        else:
            self.publish(event)

    def publish(self, event: ClusterEvent) -> None:
        self.events.append(event)
        self.subscriptions.publish(event)
        self.delivery.put(event)

    def cycle_done(self, _generation: int, _converged: bool) -> None:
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


class SteppingCluster(Orders):
    """A cluster for tests, which runs the real reconciler one message at a time, without threads.

    The first plan is made when the test calls `step` or `drive`.  Operations that begin during an
    order or a wait are returned by the next `step`, `drive` or `advance`.
    """

    surroundings: Surroundings | None = None
    """The `SteppingWorld` that this cluster belongs to, if any.  The world sets it."""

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
        on_event: Receiver | None = None,
        membership: Literal["nodes", "host"] = "nodes",
    ) -> None:
        """Create a test cluster with the configuration `shape`, and a fake clock set to `start`.

        Args:
            executor: carries out provider calls through its method `submit(effect)`.  The methods
                `withdraw`, `expire` and `retire` are optional.  If None, calls are only recorded.
            safety_tick: how often to reconcile even if nothing has happened.  None means never.
            on_event: as for `Cluster.start`, but events are delivered when the test steps or waits.
            membership: as for `Cluster.start`.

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
        self._world = _World(start, executor, on_event)
        self._tick = safety_tick
        self._next_tick = later(start, safety_tick) if safety_tick is not None else None
        self._stepping = self._is_closed = False
        self._scaling = threading.Lock()
        self._seed = retry.seed if retry is not None else 0
        self._driver = Driver(
            shape,
            retry if retry is not None else RetryPolicy(),
            first_attempt=first_attempt,
            check_invariants=check_invariants,
            host_judges=is_judged_by_host(membership),
        )
        self._ends = JobEnds(self._driver)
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
        self._handle_one()
        self._world.delivery.deliver()
        return self._take_dispatched()

    def _handle_one(self, urgent: object = None) -> None:
        self._refuse_reentry()
        self._stepping = True
        try:
            self._actor.pump_one(urgent)
        finally:
            self._stepping = False
        self._refuse_when_over()
        for event in self._ends.look() + self._world.held:
            self._world.publish(event)
        self._world.held.clear()

    def _take_dispatched(self) -> list[PlannedEffect]:
        dispatched, self._world.dispatched = self._world.dispatched, []
        return dispatched

    def drive(self) -> list[PlannedEffect]:
        """Handle messages until none is left, and return the provider calls that they started."""
        self._refuse_reentry()
        self._refuse_when_over()
        self._world.delivery.deliver()
        dispatched = self._take_dispatched()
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
        dispatched = self._take_dispatched()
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
        """Queue a message that asks the driver for a planning cycle."""
        self.tell(Trigger())

    def end_command(self, node_id: str, code: int = 0) -> None:
        """Queue the report that a job's command, or its `setup`, has exited with this code.

        Raises ValueError if the node runs no such command.
        """
        if self.surroundings is not None:
            self.surroundings.end_command(node_id, code)
            return
        node = self._driver.state.nodes.get(LogicalNodeId(node_id))
        is_running = node is not None and (node.record.ready or node.active_bootstrap is not None)
        if node is None or node.life is None or node.record.bootstrap is None or not is_running:
            raise ValueError(NO_COMMAND.format(node_id))
        end = LifeEnd(node.life.number, EndCause.EXIT, f"exited with code {code}", code)
        self.observe(node_id, node.attempt, CommandEnded(node.record.bootstrap.session_id, end))

    # -- orders, beside those of the base class ---------------------------------------------------

    @property
    def _view(self) -> DriverView:
        return DriverView(self._driver)

    def _ask(self, message: object) -> object:
        """Queue a request, and handle the messages up to it, as a real cluster would."""
        self._refuse_reentry()
        self._refuse_if_closed()
        reply: Future[object] = Future()
        self.tell(Asked(message, reply))
        for _ in range(self._actor.depth):
            self._handle_one()
        return reply.result(timeout=0)

    def _order_with_code(self, order: OrderNodes) -> None:
        self._ask(order)

    def _refuse_if_closed(self) -> None:
        if self._is_closed:
            raise ClusterClosed

    def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Change the cluster's desired configuration immediately, ahead of any queued messages.

        With `restart=False`, the change takes its turn in the mailbox, like other orders.
        Raises ShapeRefused if the reconciler rejects `shape`.
        """
        self._refuse_if_closed()
        shape = as_sent(shape)
        if not restart:
            self._ask(OrderNodes("spare", (), shape=shape))
        elif self._stepping:  # A callback has called, so no other message can be handled now.
            if self._world.recording is not None:
                logger.error("trace: a shape that is given during a step cannot be traced")
            self._carry_out(self._driver.offer(shape, self.now))
        else:
            reply: Future[object] = Future()
            self._handle_one(Asked(UpdateDesired(shape), reply))
            reply.result(timeout=0)

    def update_retry(self, policy: RetryPolicy) -> None:
        """Replace the policy for timeouts and retries.  Existing deadlines do not change."""
        refuse_wrong_kind("policy", policy, RetryPolicy)
        policy = seeded(policy, self._seed)
        self._ask(UpdateRetry(policy))
        self._seed = policy.seed

    def edited_code(self) -> dict[NodeGroupId, list[LogicalNodeId]]:
        """Return no groups, because a test cluster reads no code."""
        return {}

    def update_code(self) -> None:
        """Do nothing, because a test cluster reads no code."""

    def abandon_outputs(self) -> None:
        """Stop trying to fetch outputs from the nodes that are being removed."""
        self._ask(StatusQuery())
        for message in abandonments(self._driver.state):
            self.tell(message)

    # -- waits, which step the clock --------------------------------------------------------------

    def _wait(self, reached: Callable[[], bool], timeout: float | timedelta | None) -> bool:
        """Step from timer to timer until `reached()` is true.  Return False at the timeout."""
        limit = WAIT_MAX if timeout is None else duration("timeout", timeout, least=None)
        if later(self.now, max(limit, timedelta(0))) >= END_OF_TIME:
            limit = WAIT_MAX
        end = later(self.now, max(limit, timedelta(0)))
        self._run(timedelta(0))
        while not reached():
            if self.now >= end:
                return False
            due = (self.surroundings or self).due_at or end
            self._run(max(min(due, end), self.now) - self.now)
        return True

    def _run(self, time: timedelta) -> None:
        if self.surroundings is not None:
            self.surroundings.run(time)
        else:
            self._world.dispatched = self.drive() + self.advance(time)

    def _status_within_budget(self) -> ClusterStatus:
        status = self.status()
        refuse_if_spent(status)
        return status

    def wait_converged(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Step the clock until the nodes match the shape.  See `Cluster.wait_converged`."""
        if not self._wait(lambda: self._status_within_budget().converged, timeout):
            raise NotConverged(self.status())
        return self.status()

    def wait_finished(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Step the clock until every job has a result.  See `Cluster.wait_finished`."""
        if not self._wait(lambda: self.status().finished or not self._has_jobs(), timeout):
            raise NotFinished(self.status())
        status = self.status()
        if not status.finished:
            refuse_if_spent(status)
            raise ClusterError(NO_JOB)
        refuse_if_failed(status)
        return status

    def _follow(self, reader: UnreadEvents) -> Iterator[ClusterEvent]:
        while reader.is_ready() or self._wait(reader.is_ready, None):
            events = reader.get()
            if not events:
                return
            yield from events
        raise AssertionError("no event came for a simulated day; inject a message before you read")

    def _specs(self) -> list[LogicalNodeSpec]:
        return specs_to_stop(self._driver.state, self._driver.desired)

    def drain_timeout(self) -> timedelta:
        """Return the simulated time for which `drain` would wait by default."""
        return default_limit(self._specs(), self.desired.limits)

    def drain(self, timeout: timedelta | float | None = None) -> None:
        """Delete all nodes, and step the clock until they are gone.  Raises DrainIncomplete."""
        limit = (
            self.drain_timeout() if timeout is None else duration("timeout", timeout, least=None)
        )
        self._ask(Drain(time_to_wait(limit, self._specs(), self.desired.limits)))
        self._wait(lambda: self.converged, limit)
        if left := self.possibly_left():
            raise DrainIncomplete(left)

    def close(self, drain: bool = True) -> None:
        """Delete all nodes unless `drain` is false, and refuse all further orders."""
        try:
            if drain and not self._is_closed:
                self.drain()
        finally:
            self._is_closed = True
            self._world.subscriptions.close()
            if self.surroundings is not None:
                self.surroundings.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    # -- what came out ----------------------------------------------------------------------------

    def possibly_left(self) -> tuple[LeftLease, ...]:
        """Return every machine of the run that exists or may exist."""
        return possibly_left(self._driver.state)

    def unchecked(self) -> tuple[Unchecked, ...]:
        """Return no hosts, because a test cluster has none that could be out of reach."""
        return ()

    @property
    def events(self) -> Events:
        """Return the events so far, oldest first.  `events()` iterates over new ones instead."""
        events = Events(self._world.events)
        events.follow = lambda past: self._follow(self._world.subscriptions.reader(past=past))
        return events

    def forget_events(self) -> None:
        """Clear `events`, which grows in long runs."""
        self._world.events.clear()

    @property
    def passes(self) -> int:
        """Return the number of completed planning cycles."""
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
        """Return whether a planning cycle is queued."""
        return self._driver.queued

    @property
    def desired(self) -> ClusterShape:
        """Return the latest cluster configuration that the reconciler has accepted."""
        return self._driver.desired.shape

    @property
    def expanded(self) -> ExpandedShape:
        """Return the latest accepted configuration, with each group expanded into its nodes."""
        return self._driver.desired

    @property
    def now(self) -> datetime:
        """Return the time of the test's clock."""
        return self._world.clock.now()

    def status(self, *, details: bool = True) -> ClusterStatus:  # noqa: ARG002
        """Return the status that a user would see, without handling any queued message."""
        self._refuse_if_closed()
        return self._driver.status(self.now)

    def story(self, node_id: str) -> list[str]:
        """Return the messages and events of one node as text, oldest first."""
        return self._actor.story(LogicalNodeId(node_id))


if TYPE_CHECKING:  # The type checker proves that the class satisfies the protocol.
    from cluster_reconciler.actors.runtime.cluster_like import RemovesNodes

    def _as_protocol(cluster: SteppingCluster) -> RemovesNodes:
        return cluster

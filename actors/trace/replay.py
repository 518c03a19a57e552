"""Replays a trace: a new driver handles the recorded messages, at their recorded times.

The driver's decisions depend only on the messages, their times, the executor's answers and the
seed.  All of these are in the trace, so the replay gets the same states, and shows what the trace
does not hold, such as the command of each operation.  The checksums in each line prove that the
states are the same.  A replay has no side effects: effects are noted and not executed, and the
answers of the executor come from the trace.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from datetime import datetime

from msgspec import Struct

from cluster_reconciler.actors.driver.carry_out import carry_out
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.system.mailbox import correlate
from cluster_reconciler.actors.trace.checksums import effect_mark, plan_mark
from cluster_reconciler.actors.trace.differences import (
    Difference,
    Unlike,
    unlike_calls,
    unlike_effects,
    unlike_plan,
    unlike_raised,
    unlike_state,
)
from cluster_reconciler.actors.trace.format import (
    ExecutorCall,
    OpaqueMessage,
    SubmitAnswer,
    TraceAltered,
    TraceHeader,
    TraceLine,
    TraceTorn,
)
from cluster_reconciler.actors.trace.old_lists.policy import OldListPolicy
from cluster_reconciler.actors.trace.reader import TraceItem
from cluster_reconciler.decider import ClusterState, ManagedNode
from cluster_reconciler.messages import (
    AttemptIdentity,
    ExecutorResult,
    LogicalNodeId,
    OperationId,
    PlannedEffect,
    RunPass,
)


class NodeChange(Struct, frozen=True, gc=False):
    """A node's state before and after one message.  None means that it did not exist."""

    node: LogicalNodeId
    before: ManagedNode | None
    after: ManagedNode | None


class OperationStep(Struct, frozen=True, gc=False):
    """One event in the history of a provider call, such as being sent or being answered."""

    what: str
    """The thing that happened to the provider call: `dispatched` (sent), `answered`, `expired`
    (timed out) or `withdrawn` (cancelled).
    """
    effect: PlannedEffect
    seconds: float | None = None
    """The seconds since the operation was dispatched."""


class Replayed(Struct, frozen=True):
    """The events, effects and changes that replaying one trace line produced."""

    line: TraceLine
    events: tuple[ClusterEvent, ...] = ()
    effects: tuple[PlannedEffect, ...] = ()
    """The effects that the driver submitted to the executor."""
    steps: tuple[OperationStep, ...] = ()
    """The dispatches, answers and cancellations of operations, in order."""
    changes: tuple[NodeChange, ...] = ()
    """The nodes that changed, sorted by id."""
    raised: str | None = None
    """The text of the exception that the driver raised while replaying this trace line, if any."""


class Replay:
    """Feeds the recorded messages of a run to the reconciler again, and checks that it behaves as
    it did then.

    Args:
        header: the first line of the trace file.
        quick: compare only the cluster's states and the calls to the executor.  A full replay
            also compares every plan and effect, and checks each incremental plan against a plan
            made from scratch.
    """

    def __init__(self, header: TraceHeader, *, quick: bool = False) -> None:
        self.difference: Difference | None = None
        """The first difference from the recorded run, if any."""
        self.altered_line: int | None = None
        """The number of the first line whose checksum is wrong, if any."""
        self.torn: str | None = None
        """A description of where the trace is cut off, or None if it is complete."""
        self._quick = quick
        self._host = _ReplayHost(header.started_at)
        self._driver = Driver(
            header.shape,
            header.policy,
            first_attempt=header.first_attempt,
            providers=header.providers,
            check_invariants=header.check_invariants,
            check_plans=not quick,
            rules=header.rules,
            lists=None if header.rules.fails_over else OldListPolicy(),
            paid=header.paid,
            host_judges=header.host_judges,
        )
        if header.inherited is not None:
            self._driver.inherit(header.inherited, header.started_at)
        self.sequence = 0
        """The sequence number of the latest replayed message."""
        self.messages = self.passes = self.effects = self.defects = 0
        """The numbers of replayed messages, cycles, effects and driver exceptions."""
        self._seen: dict[LogicalNodeId, ManagedNode] = dict(self._driver.state.nodes)
        """The state of each node after the most recently replayed trace line."""
        self.compared = 0
        """The number of lines whose state was compared with a recorded digest."""
        self.plans_compared = 0
        self.effects_compared = 0

    @property
    def state(self) -> ClusterState:
        """Return the cluster's state after the most recently replayed trace line."""
        return self._driver.state

    @property
    def status(self) -> ClusterStatus:
        """Return the cluster's status after the most recently replayed trace line."""
        return self._driver.status(self._host.at)

    def run(self, items: Iterable[TraceItem], until: int | None = None) -> Iterator[Replayed]:
        """Replay the trace's lines, yield the result of each, and record any damage to the file.

        Stop after message number `until`.  Also stop at the first difference from the recorded run,
        unless this object was created with `quick=True`.
        """
        for item in items:
            if isinstance(item, TraceLine):
                if until is not None and item.sequence > until:
                    return
                yield self.feed(item)
                if self.difference is not None and not self._quick:
                    return
            elif isinstance(item, TraceAltered):
                self.altered_line = self.altered_line or item.line
            elif isinstance(item, TraceTorn):
                self.torn = item.reason

    def feed(self, line: TraceLine) -> Replayed:
        """Give one recorded message to the reconciler again, and return what it caused."""
        raised = self._handle(line)
        changes = self._changes()
        self.sequence = line.sequence
        self.messages += 1
        self.passes += isinstance(line.message, RunPass)
        self.effects += len(self._host.effects)
        self.defects += raised is not None
        self._check(line, changes, raised)
        events, effects, steps = self._host.events, self._host.effects, self._host.steps
        return Replayed(line, tuple(events), tuple(effects), tuple(steps), changes, raised)

    def _handle(self, line: TraceLine) -> str | None:
        self._host.begin(line)
        if isinstance(line.message, OpaqueMessage):
            self._driver.touched.clear()
            return None
        try:
            outputs = self._driver.handle(line.message, line.at)
            carry_out(outputs, self._driver, line.at, self._host)
        except Exception as error:  # noqa: BLE001 - the run went on after it, and so does its replay
            return f"{type(error).__name__}: {error}"
        return None

    def _changes(self) -> tuple[NodeChange, ...]:
        changes = []
        for node_id in sorted(self._driver.touched):
            after = self._driver.state.nodes.get(node_id)
            changes.append(NodeChange(node_id, self._seen.get(node_id), after))
            if after is None:
                self._seen.pop(node_id, None)
            else:
                self._seen[node_id] = after
        return tuple(changes)

    def _check(self, line: TraceLine, changes: tuple[NodeChange, ...], raised: str | None) -> None:
        if self.difference is not None:
            return
        unlike = self._unlike(line, changes, raised)
        if unlike is not None:
            self.difference = unlike.located(self.messages + 1, line)
            return
        self.compared += bool(line.digest)
        self.plans_compared += line.plan is not None
        self.effects_compared += sum(answer.effect is not None for answer in line.answers)

    def _unlike(
        self, line: TraceLine, changes: tuple[NodeChange, ...], raised: str | None
    ) -> Unlike | None:
        """Return the first difference between a recorded trace line and its replay, or None.

        Exceptions and executor calls are compared before the state, since they may explain why it
        differs.
        """
        unlike = unlike_raised(line.raised, raised) or unlike_calls(self._host.calls, line.answers)
        if unlike is not None:
            return unlike
        touched = [change.node for change in changes]
        if self._quick:
            return unlike_state(line, self._driver.state, touched)
        return (
            unlike_effects(self._host.effects, line.answers)
            or unlike_state(line, self._driver.state, touched)
            or self._unlike_plan(line)
        )

    def _unlike_plan(self, line: TraceLine) -> Unlike | None:
        planning = self._driver.planning
        if line.plan is None or planning.latest is None:
            return unlike_plan(line.plan, None)
        marks = [effect_mark(effect) for effect in self._host.effects]
        replayed = plan_mark(planning.latest, marks, self._host.woken_at, planning.waiting)
        return unlike_plan(line.plan, replayed)


class _ReplayHost:
    """Stands in for the outside world while a recorded run is replayed.

    Provider calls and timers are only noted, not carried out.  Each call gets the answer that it
    got in the recorded run.
    """

    def __init__(self, at: datetime) -> None:
        self.at = at
        """The time at which the recorded run handled the message that is being replayed."""
        self._answers: deque[SubmitAnswer] = deque()
        self.calls: list[tuple[ExecutorCall, OperationId]] = []
        self.events: list[ClusterEvent] = []
        self.steps: list[OperationStep] = []
        self._began: dict[OperationId, tuple[datetime, PlannedEffect]] = {}
        """The start time and content of each provider operation that has no result yet."""
        self.effects: list[PlannedEffect] = []
        """The effects submitted while replaying the current line."""
        self.woken_at: datetime | None = None
        """The time to which the driver set its timer while replaying the current line."""

    def begin(self, line: TraceLine) -> None:
        """Prepare to replay `line`: load its stored answers, and forget the last line's results."""
        self.at = line.at
        self._answers = deque(line.answers)
        self.calls, self.events, self.effects, self.woken_at = [], [], [], None
        self.steps = []
        answered = correlate(line.message).operation
        if answered is not None:
            self._over("answered", answered)
            self._began.pop(answered, None)

    def _over(self, step: str, operation: OperationId) -> None:
        if operation in self._began:
            began, effect = self._began[operation]
            seconds = round((self.at - began).total_seconds(), 6)
            self.steps.append(OperationStep(step, effect, seconds))

    # -- what the driver wants done ---------------------------------------------------------------

    def submit(self, effect: PlannedEffect) -> ExecutorResult | None:
        """Pretend to start a provider call, and return or raise the answer stored in the trace."""
        self.effects.append(effect)
        self._began[effect.operation] = self.at, effect
        self.steps.append(OperationStep("dispatched", effect))
        recorded = self._answer(ExecutorCall.SUBMIT, effect.operation)
        if recorded is None:
            return None
        if recorded.raised is not None:
            raise RuntimeError(recorded.raised)
        return recorded.result

    def withdraw(self, operation: OperationId) -> bool:
        """Pretend to cancel a queued provider call.  Return whether that worked originally."""
        withdrawn = self._asked(ExecutorCall.WITHDRAW, operation)
        if withdrawn:
            self._over("withdrawn", operation)
        return withdrawn

    def expire(self, operation: OperationId) -> bool:
        """Pretend to cancel a timed-out provider call.  Return whether that worked originally."""
        self._over("expired", operation)
        return self._asked(ExecutorCall.EXPIRE, operation)

    def _asked(self, call: ExecutorCall, operation: OperationId) -> bool:
        recorded = self._answer(call, operation)
        if recorded is not None and recorded.raised is not None:
            raise RuntimeError(recorded.raised)
        return recorded is not None and recorded.withdrawn

    def retire(self, identity: AttemptIdentity) -> None:
        """Do nothing, since a replay has no resources to free when a node's machine is gone."""

    def _answer(self, call: ExecutorCall, operation: OperationId) -> SubmitAnswer | None:
        self.calls.append((call, operation))
        if not self._answers:
            return None
        recorded = self._answers.popleft()
        return recorded if (recorded.call, recorded.operation) == (call, operation) else None

    def tell_driver(self, message: object) -> None:
        """Do nothing.  The messages that the driver sends to itself are replayed from the trace."""

    def wake_at(self, moment: datetime | None) -> None:
        """Record the requested wake-up time.  No timer is needed, because the trace already
        contains the message that the timer sent.
        """
        self.woken_at = moment

    def happened(self, event: ClusterEvent) -> None:
        """Append an event that the replayed reconciler has emitted to `self.events`."""
        self.events.append(event)

    def cycle_done(self, generation: int, converged: bool) -> None:
        """Ignore the end of a planning round, since nobody waits for it in a replay."""

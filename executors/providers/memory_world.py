"""Records a `MemoryProvider`'s true state and the calls it got, whatever it has answered.

Tests compare the reconciler's view with this state.  It is thread-safe, and returns copies.
"""

import threading
from collections import Counter, deque
from collections.abc import Callable
from datetime import datetime
from enum import StrEnum, auto

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import BootstrapContext
from cluster_reconciler.executors.providers.digest import life_digest
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    BootstrapSessionSpec,
    CommandEnded,
    EndCause,
    LeaseFacts,
    LifeEnd,
    LocalEndpoint,
    LogicalNodeSpec,
    ProviderKind,
    ProviderLeaseId,
)
from cluster_reconciler.messages.pools import Place

HISTORY_MAX = 100_000


class CallKind(StrEnum):
    """The calls of the `Provider` protocol."""

    CREATE_LEASE = auto()
    FIND_LEASE = auto()
    LOOKUP_ENDPOINT = auto()
    START_BOOTSTRAP = auto()
    FIND_BOOTSTRAP = auto()
    ACCEPT_CONVERGENCE = auto()
    CANCEL_BOOTSTRAP = auto()
    DESTROY_LEASE = auto()
    LIST_LEASES = auto()
    STOP_COMMAND = auto()
    FETCH_OUTPUTS = auto()


class Call(Struct, frozen=True):
    """One recorded call to the provider."""

    kind: CallKind
    identity: AttemptIdentity | None
    """The attempt that the provider call was for, or None for a call of `list_leases`."""
    at: datetime
    number: int
    """The call's position among the calls of this kind for this attempt, starting at 1."""
    argument: object = None
    """The provider call's main argument other than the attempt, such as a node spec or a run id."""


class MemoryLease(Struct, frozen=True):
    """The record of a simulated machine.  Where tasks take turns on a reusable machine, each task
    also gets such a record while it is there.
    """

    identity: AttemptIdentity
    facts: LeaseFacts
    endpoint: LocalEndpoint
    spec: LogicalNodeSpec
    created_at: datetime
    machine: ProviderLeaseId | None = None
    """The id of the pool machine that this lease borrows, or None if the lease has its own machine.
    """


class MemorySession(Struct, eq=False):
    """The record of one simulated node's startup, including whether and how that has ended."""

    identity: AttemptIdentity
    session_id: BootstrapSessionId
    context: BootstrapContext
    started_at: datetime
    alive: bool = True
    end: str | None = None
    """How the session ended: "accepted", "cancelled", "closed", or the reason for its failure."""


class MemoryWorld:
    """Holds a `MemoryProvider`'s machines, sessions and call history, for tests to inspect.
    Thread-safe.
    """

    def __init__(self, kind: ProviderKind, now: Callable[[], datetime], history_max: int) -> None:
        self._kind = kind
        self._now = now
        self._history_max = history_max
        self.lock = threading.RLock()
        """The lock that guards all state of this object.  `MemoryProvider` also takes it, to check
        and change the state atomically.
        """
        self._leases: dict[ProviderLeaseId, MemoryLease] = {}
        self._leases_of: dict[AttemptIdentity, dict[ProviderLeaseId, MemoryLease]] = {}
        """The existing simulated machines, indexed by the node attempt that owns them and then by
        id.
        """
        self._task_leases: dict[ProviderLeaseId, ProviderLeaseId] = {}
        """Maps the lease id of each pool machine in use to the lease id of the task that uses it.
        """
        self._sessions: dict[AttemptIdentity, list[MemorySession]] = {}
        self._creations: Counter[AttemptIdentity] = Counter()
        self._calls: deque[Call] = deque(maxlen=history_max)
        self._numbers: Counter[tuple[CallKind, AttemptIdentity | None]] = Counter()
        self._doubles: set[AttemptIdentity] = set()
        self.changes = 0
        """A change counter that lets a simulation skip its checks if nothing has happened.  It
        rises when a machine is created, lent to a task or destroyed, and when a node is started
        twice at once.
        """

    # -- the true state, for tests to inspect -----------------------------------------------------

    @property
    def leases(self) -> tuple[MemoryLease, ...]:
        """Return the machines that exist now, sorted by identity."""
        with self.lock:
            return tuple(sorted(self._leases.values(), key=lambda lease: lease.identity))

    @property
    def sessions(self) -> tuple[MemorySession, ...]:
        """Return the simulated node startups that are still in progress, sorted by node."""
        with self.lock:
            every = [s for sessions in self._sessions.values() for s in sessions if s.alive]
            return tuple(sorted(every, key=lambda session: session.identity))

    @property
    def size(self) -> int:
        """Return how many machines exist now."""
        return len(self._leases) - len(self._task_leases)

    @property
    def live(self) -> frozenset[AttemptIdentity]:
        """Return the identities of the nodes that have a simulated machine now."""
        with self.lock:
            return frozenset(self._leases_of)

    @property
    def doubles(self) -> frozenset[AttemptIdentity]:
        """Return the attempts that were created or started twice.  Tests expect none.

        A node is listed if it had two machines at once, was started twice at once, or was sent to a
        machine that another task occupied.
        """
        with self.lock:
            return frozenset(self._doubles)

    def creations(self, node: str | None = None, attempt: int | None = None) -> int:
        """Return how many machines have been created, optionally only for one node or attempt."""
        with self.lock:
            return sum(
                count
                for identity, count in self._creations.items()
                if (node is None or identity.node == node)
                and (attempt is None or identity.attempt == attempt)
            )

    def calls(self, kind: CallKind | None = None, node: str | None = None) -> tuple[Call, ...]:
        """Return the calls made to the simulated provider, oldest first.  Only the latest
        `history_max` are kept.
        """
        with self.lock:
            return tuple(
                call
                for call in self._calls
                if (kind is None or call.kind is kind)
                and (node is None or (call.identity is not None and call.identity.node == node))
            )

    def story(self, node: str | None = None) -> list[str]:
        """Return the names of the simulated provider's methods that were called, oldest first.

        For example: ["create_lease", "start_bootstrap"].  With `node`, only that node's calls
        count.
        """
        return [call.kind.value for call in self.calls(node=node)]

    def forget(self) -> None:
        """Clear the history of provider calls, and keep the machines."""
        with self.lock:
            self._calls.clear()

    # -- for the provider -------------------------------------------------------------------------

    def record(self, kind: CallKind, identity: AttemptIdentity | None, argument: object) -> Call:
        """Log a call to the simulated provider for tests to inspect, and return the new entry."""
        with self.lock:
            self._numbers[kind, identity] += 1
            call = Call(kind, identity, self._now(), self._numbers[kind, identity], argument)
            self._calls.append(call)
            return call

    def leases_of(self, identity: AttemptIdentity) -> tuple[MemoryLease, ...]:
        """Return the simulated machines that exist for this node identity."""
        with self.lock:
            return tuple(self._leases_of.get(identity, {}).values())

    def lease(self, lease_id: ProviderLeaseId) -> MemoryLease | None:
        """Return the machine with this lease id, or None if it does not exist."""
        with self.lock:
            return self._leases.get(lease_id)

    def create(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> MemoryLease:
        """Create a simulated machine for the attempt, even if the attempt already has a machine."""
        with self.lock:
            self._creations[identity] += 1
            self.changes += 1
            nth = self._creations[identity]
            name = f"{self._kind}-{identity.run_id}-{identity.node}-{identity.attempt}"
            lease_id = ProviderLeaseId(name if nth == 1 else f"{name}-copy-{nth}")
            facts = LeaseFacts(provider=self._kind, lease_id=lease_id)
            endpoint = LocalEndpoint(f"memory/{lease_id}")
            lease = MemoryLease(identity, facts, endpoint, spec, self._now())
            if self.leases_of(identity):
                self._doubles.add(identity)
            self._leases[lease_id] = lease
            self._leases_of.setdefault(identity, {})[lease_id] = lease
            return lease

    def enter(self, task: AttemptIdentity, assignment: Place) -> None:
        """Let the task occupy the simulated machine that `assignment` names.  Do nothing if the
        task is already there or the machine is gone.

        If another task occupies the machine, only record the conflict.
        """
        facts = assignment.as_task_lease(self._kind, task.attempt)
        with self.lock:
            machine_id = ProviderLeaseId(assignment.lease_id)
            machine = self._leases.get(machine_id)
            if machine is None or facts.lease_id in self._leases:
                return
            self.changes += 1
            if self._task_leases.setdefault(machine_id, facts.lease_id) != facts.lease_id:
                self._doubles.add(task)
                return
            lease = replace(machine, identity=task, facts=facts, machine=machine_id)
            self._leases[facts.lease_id], self._leases_of[task] = lease, {facts.lease_id: lease}

    def destroy(self, lease_id: ProviderLeaseId) -> MemoryLease | None:
        """Delete a simulated machine, together with its sessions and any task that occupies it.
        Return the deleted record, or None if the id is unknown.

        If `lease_id` is a task's, only the task is removed from its machine.
        """
        with self.lock:
            if lease_id in self._task_leases:
                self.destroy(self._task_leases[lease_id])
            lease = self._leases.pop(lease_id, None)
            if lease is None:
                return None
            if lease.machine is not None:
                del self._task_leases[lease.machine]
            self.changes += 1
            others = self._leases_of[lease.identity]
            del others[lease_id]
            if not others:
                del self._leases_of[lease.identity]
                for session in self._sessions.pop(lease.identity, ()):
                    session.alive = False
                self._prune_call_counts(lease.identity)
            return lease

    def start(self, context: BootstrapContext) -> MemorySession:
        """Record a simulated start of a node, and return the new session.

        A second start while the first is still running is not refused.  It is noted as a duplicate,
        so that tests can detect it.
        """
        with self.lock:
            sessions = self._sessions.setdefault(context.identity, [])
            if any(session.alive for session in sessions):
                self._doubles.add(context.identity)
                self.changes += 1
            session = MemorySession(context.identity, context.session_id, context, self._now())
            sessions.append(session)
            return session

    def session(
        self, identity: AttemptIdentity, session_id: BootstrapSessionId | None = None
    ) -> MemorySession | None:
        """Return the record of a simulated start of this node, or None if there is none.
        `session_id` selects the start, and defaults to the latest.
        """
        with self.lock:
            latest = reversed(self._sessions.get(identity, []))
            return next(
                (session for session in latest if session_id in {None, session.session_id}), None
            )

    def end(self, session: MemorySession, how: str) -> bool:
        """Mark a simulated node's startup as over.  Return False if it already was.

        `how` is "accepted", "closed", "cancelled" or an error message.
        """
        with self.lock:
            if not session.alive:
                return False
            session.alive, session.end = False, how
            return True

    def _prune_call_counts(self, identity: AttemptIdentity) -> None:
        """Discard the counts of provider calls for a destroyed machine, to save memory in long
        tests.

        Also trim the history of machine creations if it has more than `history_max` entries.
        """
        for kind in CallKind:
            self._numbers.pop((kind, identity), None)
        if len(self._creations) > self._history_max:
            over = [old for old in self._creations if old not in self._leases_of]
            for old in over[: self._history_max // 2 + 1]:
                del self._creations[old]


class MemoryLife(Struct, eq=False):
    """The record of one execution of a node's command on a simulated machine."""

    identity: AttemptIdentity
    number: int
    session: BootstrapSessionSpec
    context: BootstrapContext
    """The callbacks that tell the reconciler when this simulated command ends.  They are replaced
    if a reconciler attaches to the running command.
    """
    began_at: datetime
    end: LifeEnd | None = None
    ended_at: datetime | None = None


class MemoryLives:
    """Simulates starting and stopping commands on a `MemoryProvider`'s machines, for tests.

    It follows the `RunsLives` protocol, and is thread-safe.
    """

    def __init__(self, now: Callable[[], datetime], world: MemoryWorld) -> None:
        self._now, self._world = now, world
        self._latest: dict[AttemptIdentity, MemoryLife] = {}
        self._fences: dict[AttemptIdentity, int] = {}
        self.started: deque[MemoryLife] = deque(maxlen=HISTORY_MAX)
        """The history of command starts, oldest first."""
        self.fetched: deque[AttemptIdentity] = deque(maxlen=HISTORY_MAX)

    @property
    def running(self) -> tuple[MemoryLife, ...]:
        """Return the simulated commands that are running now, sorted by attempt."""
        with self._world.lock:
            machines = self._world.live
            self._latest = {
                identity: life for identity, life in self._latest.items() if identity in machines
            }
            return tuple(life for _, life in sorted(self._latest.items()) if life.end is None)

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> bool:
        """Start a node's simulated command unless it has started before, and return whether it is
        running now.

        If the command has ended, or the node has moved on to another command, report that through
        `context`.
        """
        assert session.life is not None, f"{context.identity}: the session has no life"
        identity, number = context.identity, session.life.number
        with self._world.lock:
            life = self._latest.get(identity)
            latest = max(life.number if life else 0, self._fences.get(identity, 0))
            if number > latest:
                life = MemoryLife(identity, number, session, context, self._now())
                self._latest[identity] = life
                self.started.append(life)
                return True
            end: LifeEnd | None = LifeEnd(latest, EndCause.OUTDATED, "it has another command")
            if life is not None and life_digest(life.session) == life_digest(session):
                life.context, end = context, self._result_with_age(life)
        if end is not None:
            context.report(CommandEnded(context.session_id, end))
        return end is None

    def end(
        self, identity: AttemptIdentity, cause: EndCause, reason: str, code: int | None = None
    ) -> bool:
        """End the attempt's running command and notify the reconciler.  Return False if no command
        is running.
        """
        has_ended = self._record_end(identity, cause, reason, code)
        if has_ended:
            self.report_end_again(identity)
        return has_ended

    def report_end_again(self, identity: AttemptIdentity) -> None:
        """Report to the reconciler how the attempt's latest command ended, if it has ended."""
        life = self._latest.get(identity)
        if life and (end := self._result_with_age(life)):
            life.context.report(CommandEnded(life.context.session_id, end))

    def stop(self, identity: AttemptIdentity, number: int) -> LifeEnd | None:
        """Stop the node's simulated command.  Return how it ended, or None if it never started.

        Start requests are numbered.  Those up to `number` are rejected from now on, so that a
        delayed one cannot undo the stop.
        """
        with self._world.lock:
            self._fences[identity] = max(number, self._fences.get(identity, 0))
            self._record_end(identity, EndCause.STOPPED, "it was stopped", None)
            life = self._latest.get(identity)
            return self._result_with_age(life) if life else None

    def _record_end(
        self, identity: AttemptIdentity, cause: EndCause, reason: str, code: int | None
    ) -> bool:
        """Mark the attempt's simulated command as ended.  Return False if none is running."""
        with self._world.lock:
            life = self._latest.get(identity)
            if life is None or life.end is not None or not self._world.leases_of(identity):
                return False
            life.ended_at = self._now()
            life.end = LifeEnd(life.number, cause, reason, code, life.ended_at - life.began_at)
            return True

    def _result_with_age(self, life: MemoryLife) -> LifeEnd | None:
        """Return how the command ended, with `ago` set to the time since, or None if it runs."""
        if life.end is None or life.ended_at is None:
            return None
        return replace(life.end, ago=self._now() - life.ended_at)

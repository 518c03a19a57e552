"""The lives on the machines of a `MemoryProvider`.  It follows the rules of `RunsLives`."""

from collections import deque
from collections.abc import Callable
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import BootstrapContext
from cluster_reconciler.executors.providers.digest import life_digest
from cluster_reconciler.executors.providers.memory_world import MemoryWorld
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CommandEnded,
    EndCause,
    LifeEnd,
)

HISTORY_MAX = 100_000


class MemoryLife(Struct, eq=False):
    """One start of a command."""

    identity: AttemptIdentity
    number: int
    session: BootstrapSessionSpec
    context: BootstrapContext
    """Of the latest session that is attached to it."""
    began_at: datetime
    end: LifeEnd | None = None
    ended_at: datetime | None = None


class MemoryLives:
    """What really runs and has run.  Safe for threads."""

    def __init__(self, now: Callable[[], datetime], world: MemoryWorld) -> None:
        self._now, self._world = now, world
        self._latest: dict[AttemptIdentity, MemoryLife] = {}
        self._fences: dict[AttemptIdentity, int] = {}
        self.started: deque[MemoryLife] = deque(maxlen=HISTORY_MAX)
        """All lives so far, oldest first."""
        self.fetched: deque[AttemptIdentity] = deque(maxlen=HISTORY_MAX)

    @property
    def running(self) -> tuple[MemoryLife, ...]:
        """Those that run now, sorted by identity."""
        with self._world.lock:
            machines = self._world.live
            self._latest = {at: life for at, life in self._latest.items() if at in machines}
            return tuple(life for _, life in sorted(self._latest.items()) if life.end is None)

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> bool:
        """Start the session's life, or attach to it.  False: its end was reported instead."""
        assert session.life is not None, f"{context.identity}: the session has no life"
        identity, number = context.identity, session.life.number
        with self._world.lock:
            life = self._latest.get(identity)
            latest = max(life.number if life else 0, self._fences.get(identity, 0))
            if number > latest:
                life = self._latest[identity] = MemoryLife(
                    identity, number, session, context, self._now()
                )
                self.started.append(life)
                return True
            end: LifeEnd | None = LifeEnd(latest, EndCause.OUTDATED, "it has another command")
            if life is not None and life_digest(life.session) == life_digest(session):
                life.context, end = context, self._end_of(life)
        if end is not None:
            context.report(CommandEnded(context.session_id, end))
        return end is None

    def end(
        self, identity: AttemptIdentity, cause: EndCause, reason: str, code: int | None = None
    ) -> bool:
        """End the attempt's running life, and report that.  False if none runs."""
        has_ended = self._finish(identity, cause, reason, code)
        if has_ended:
            self.repeat_end(identity)
        return has_ended

    def repeat_end(self, identity: AttemptIdentity) -> None:
        """Report the end of the attempt's latest life, if it has ended."""
        if (life := self._latest.get(identity)) and (end := self._end_of(life)):
            life.context.report(CommandEnded(life.context.session_id, end))

    def stop(self, identity: AttemptIdentity, number: int) -> LifeEnd | None:
        """See `RunsLives.stop_command`."""
        with self._world.lock:
            self._fences[identity] = max(number, self._fences.get(identity, 0))
            self._finish(identity, EndCause.STOPPED, "it was stopped", None)
            return self._end_of(life) if (life := self._latest.get(identity)) else None

    def _finish(
        self, identity: AttemptIdentity, cause: EndCause, reason: str, code: int | None
    ) -> bool:
        with self._world.lock:
            life = self._latest.get(identity)
            if life is None or life.end is not None or not self._world.leases_of(identity):
                return False
            life.ended_at = self._now()
            life.end = LifeEnd(life.number, cause, reason, code, life.ended_at - life.began_at)
            return True

    def _end_of(self, life: MemoryLife) -> LifeEnd | None:
        if life.end is None or life.ended_at is None:
            return None
        return replace(life.end, ago=self._now() - life.ended_at)

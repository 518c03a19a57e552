"""Looks for room at the providers for which a task would leave a scheduler's queue.

The decider names those providers in `Backlog.watched`.  This monitor asks them, and tells the
driver what differs from `Backlog.seen`.  A provider that fails, or does not answer, is full.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import cast

from msgspec import Struct

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.system.clock import Clock
from cluster_reconciler.actors.system.timers import Timers
from cluster_reconciler.decider import later
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.operations.checked_provider import (
    checked,
    checked_listing,
    describe_error,
)
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeGroupId,
    ProviderKind,
    Room,
    RoomSeen,
)
from cluster_reconciler.messages.ids import identity_in

OWN_PAUSE = timedelta(seconds=15)
"""The time between two looks at the user's own machines."""
SHARED_PAUSE = timedelta(seconds=60)
"""The time between two looks at a cloud or a scheduler, whose rate limits other runs share."""
ANSWER_TIME = timedelta(seconds=5)
"""How long a look may take before its provider counts as full.  A later answer still counts."""
HANG_TIME = timedelta(minutes=5)
"""How long a look may hang before its answer is given up, and another look is begun."""
_TIMER = "room"

Runner = Callable[[Callable[[], None]], None]
"""A function that runs a look, which may block."""


def on_own_thread(look: Callable[[], None]) -> None:
    """Run a look on a daemon thread, so that one that hangs holds up nothing else."""
    threading.Thread(target=look, name="room", daemon=True).start()


class _Look(Struct, eq=False):
    """One question to a provider that is not answered yet."""

    began_at: datetime
    is_late: bool = False


class _Watch(Struct):
    """Schedules the looks at one entry of a job's list, for as long as it is watched."""

    group: NodeGroupId
    provider: ProviderKind
    task: LogicalNodeId
    due_at: datetime
    """When the next look begins, or the present one has taken too long."""
    look: _Look | None = None
    was_seen: bool = False
    """Whether the decider has had an answer."""
    has_warned: bool = False


class RoomMonitor:
    """Keeps the decider informed of the room at the watched entries.  It is thread-safe."""

    def __init__(
        self,
        view: Callable[[], DriverView],
        providers: Iterable[Provider],
        clock: Clock,
        timers: Timers,
        *,
        tell: Callable[[RoomSeen], None],
        run: Runner = on_own_thread,
    ) -> None:
        self._view = view
        self._providers = {provider.kind: provider for provider in providers}
        self._clock = clock
        self._timers = timers
        self._tell = tell
        self._run = run
        self._lock = threading.RLock()
        self._watches: dict[tuple[NodeGroupId, ProviderKind], _Watch] = {}
        self._is_closed = False

    def follow(self) -> None:
        """Take over which entries are watched.  The driver's thread calls this after a message."""
        with self._lock:
            before = self._watches
            self._watches = {(watch.group, watch.provider): watch for watch in self._watched()}
            is_unchanged = [*map(id, before.values())] == [*map(id, self._watches.values())]
            if not is_unchanged:
                self._set_timer()

    def close(self) -> None:
        """Stop looking, and ignore the answers that are still to come."""
        with self._lock:
            self._is_closed = True
            self.follow()

    def _watched(self) -> Iterator[_Watch]:
        if self._is_closed:
            return
        for group, backlog in self._view().backlogs.items():
            for provider, task in backlog.watched.items():
                is_seen = provider in backlog.seen
                watch = self._watches.get((group, provider))
                # Once the decider has dropped an answer, a look that is under way is too old.
                if watch is None or (watch.was_seen and not is_seen):
                    watch = _Watch(group, provider, task, self._clock.now())
                watch.task = task
                watch.was_seen = is_seen
                yield watch

    def _set_timer(self) -> None:
        if self._watches:
            due_at = min(watch.due_at for watch in self._watches.values())
            self._timers.schedule(_TIMER, due_at, self._do_what_is_due)
        else:
            self._timers.cancel(_TIMER)

    def _do_what_is_due(self) -> None:
        looks = []
        with self._lock:
            now = self._clock.now()
            for watch in self._watches.values():
                if watch.due_at > now:
                    continue
                if watch.look is None or watch.look.is_late:
                    watch.look = _Look(now)
                    watch.due_at = later(now, ANSWER_TIME)
                    looks.append(partial(self._look, watch, watch.look))
                else:
                    watch.look.is_late = True
                    watch.due_at = later(watch.look.began_at, HANG_TIME)
                    self._report(watch, Room.FULL)
            self._set_timer()
        for look in looks:
            self._run(look)

    def _look(self, watch: _Watch, look: _Look) -> None:
        room = self._room_at(watch)
        with self._lock:
            is_watched = self._watches.get((watch.group, watch.provider)) is watch
            if not is_watched or watch.look is not look:
                return
            watch.look = None
            watch.due_at = later(self._clock.now(), self._pause_after(watch, room))
            self._report(watch, room)
            self._set_timer()

    def _room_at(self, watch: _Watch) -> Room:
        view = self._view()
        desired = view.desired
        spec = desired.nodes.get(watch.task)
        task = view.node(watch.task)
        provider = self._providers.get(watch.provider)
        if spec is None or task is None or provider is None:
            return Room.FULL
        identity = identity_in(spec.run_id, watch.task, task.attempt)
        try:
            return _ask(provider, identity, desired.on(spec, watch.provider))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - foreign code
            text = f"provider {watch.provider} shows no room: {describe_error(error)}"
            if isinstance(error, ProviderError) or watch.has_warned or self._is_closed:
                logger.debug("{}", text)
            else:
                watch.has_warned = True
                logger.warning("{}; queued tasks do not move there", text)
            return Room.FULL

    def _pause_after(self, watch: _Watch, room: Room) -> timedelta:
        is_paid = Capabilities.of(self._providers.get(watch.provider)).is_paid
        if is_paid or room is Room.UNKNOWN:
            return SHARED_PAUSE
        return OWN_PAUSE

    def _report(self, watch: _Watch, room: Room) -> None:
        backlog = self._view().backlogs.get(watch.group)
        if backlog is not None and backlog.seen.get(watch.provider) is not room:
            self._tell(RoomSeen(watch.group, watch.provider, room))


def _ask(provider: Provider, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Room:
    """Return the provider's room for this task.  Raises whatever the provider raises."""
    room = Room.UNKNOWN
    if (shows := Capabilities.of(provider).room) is not None:
        room = cast("Room", checked(shows.room_for(identity, spec), Room))
    if room is Room.UNKNOWN:
        # A task must not give up its place for a provider that is off.  Then this raises.
        checked_listing(provider, identity.run_id)
    return room

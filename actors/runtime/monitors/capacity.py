"""Checks for capacity at the providers for which a task would leave a scheduler's queue.

The decider names those providers in `Backlog.watched`.  This monitor asks them, and reports to the
driver what differs from `Backlog.seen`.  A provider that fails, or does not answer, counts as full.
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
from cluster_reconciler.executors.operations.checked_provider import (
    check_type,
    checked_listing,
    describe_error,
)
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.support.background import BackgroundRunner, Loop
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeGroupId,
    ProviderKind,
    Room,
    RoomSeen,
)
from cluster_reconciler.messages.ids import attempt_identity

OWN_PAUSE = timedelta(seconds=15)
"""The time between two capacity checks of the user's own machines."""
SHARED_PAUSE = timedelta(seconds=60)
"""The time between two checks of a cloud or a scheduler, whose rate limits other runs share."""
ANSWER_TIME = timedelta(seconds=5)
"""How long a check may take before its provider counts as full.  A later answer still counts."""
HANG_TIME = timedelta(minutes=5)
"""How long a check may hang before it is abandoned, and another check begins."""
_TIMER = "room"

Runner = Callable[[Callable[[], None]], None]
"""A function that runs a capacity check without a thread, for a cluster on a fake clock."""


class _PendingCheck(Struct, eq=False):
    """A capacity check that the provider has not answered yet."""

    began_at: datetime
    is_late: bool = False


class _CapacityCheckSchedule(Struct):
    """The schedule for checking whether one provider has capacity for a group's queued task."""

    group: NodeGroupId
    provider: ProviderKind
    task: LogicalNodeId
    due_at: datetime
    """When the next check begins, or the current check times out."""
    check: _PendingCheck | None = None
    was_seen: bool = False
    """Whether the decider has had an answer."""
    workers: list[Loop] = []
    """The checks that have begun since the last answer.  All but the newest hang."""

    @property
    def name(self) -> str:
        """Return what a warning calls these checks."""
        return f"the check of provider {self.provider} for capacity"

    def abandon_checks(self) -> None:
        """End the warnings about the checks that hang, whose answers are no longer needed."""
        while self.workers:
            self.workers.pop().stop()


class CapacityMonitor:
    """Polls providers for free capacity, so that queued tasks can move there.

    The decider chooses which providers are polled.  This class is thread-safe.
    """

    def __init__(
        self,
        view: Callable[[], DriverView],
        providers: Iterable[Provider],
        clock: Clock,
        timers: Timers,
        *,
        tell: Callable[[RoomSeen], None],
        background: BackgroundRunner,
        run: Runner | None = None,
    ) -> None:
        self._view = view
        self._providers = {provider.kind: provider for provider in providers}
        self._clock = clock
        self._timers = timers
        self._tell = tell
        self._background = background
        self._run = run
        self._lock = threading.RLock()
        self._watches: dict[tuple[NodeGroupId, ProviderKind], _CapacityCheckSchedule] = {}
        self._is_closed = False

    def update_polled_providers(self) -> None:
        """Update which providers are polled for capacity.  Call this after each driver message."""
        with self._lock:
            before = self._watches
            self._watches = {
                (watch.group, watch.provider): watch for watch in self._current_check_schedules()
            }
            is_unchanged = [*map(id, before.values())] == [*map(id, self._watches.values())]
            if not is_unchanged:
                for key, watch in before.items():
                    if self._watches.get(key) is not watch:
                        watch.abandon_checks()
                        self._background.report(watch.name, None)
                self._set_timer()

    def close(self) -> None:
        """Stop the checks, and ignore the answers that are still to come."""
        with self._lock:
            self._is_closed = True
            self.update_polled_providers()

    def _current_check_schedules(self) -> Iterator[_CapacityCheckSchedule]:
        """Yield a polling schedule for each provider whose capacity the decider wants to know."""
        if self._is_closed:
            return
        for group, backlog in self._view().backlogs.items():
            for provider, task in backlog.watched.items():
                is_seen = provider in backlog.seen
                watch = self._watches.get((group, provider))
                # If the provider has disappeared from `backlog.seen`, the decider has discarded its
                # capacity report.  Start a new watch, because a poll in progress is outdated too.
                if watch is None or (watch.was_seen and not is_seen):
                    watch = _CapacityCheckSchedule(group, provider, task, self._clock.now())
                watch.task = task
                watch.was_seen = is_seen
                yield watch

    def _set_timer(self) -> None:
        """Set the timer for the next capacity check, or cancel it if no provider is polled."""
        if self._watches:
            due_at = min(watch.due_at for watch in self._watches.values())
            self._timers.schedule(_TIMER, due_at, self._run_due_checks)
        else:
            self._timers.cancel(_TIMER)

    def _run_due_checks(self) -> None:
        """Start the capacity checks that are due.  A provider that is late counts as full."""
        checks = []
        with self._lock:
            now = self._clock.now()
            for watch in self._watches.values():
                if watch.due_at > now:
                    continue
                if watch.check is None or watch.check.is_late:
                    watch.check = _PendingCheck(now)
                    watch.due_at = later(now, ANSWER_TIME)
                    check = partial(self._check_capacity, watch, watch.check)
                    if self._run is None:
                        watch.workers.append(
                            self._background.repeat(watch.name, check, thread="room")
                        )
                    else:
                        checks.append(partial(self._run, check))
                else:
                    watch.check.is_late = True
                    watch.due_at = later(watch.check.began_at, HANG_TIME)
                    self._report_capacity_if_changed(watch, Room.FULL)
            self._set_timer()
        for run_check in checks:
            run_check()

    def _check_capacity(self, watch: _CapacityCheckSchedule, check: _PendingCheck) -> None:
        """Ask one provider for its capacity, report any change, and schedule the next check.

        `check` identifies this check.  Its answer is ignored if a newer check has begun.
        """
        room, bug = Room.FULL, None
        try:
            room = self._capacity_of(watch)
        except ProviderError as error:
            cause = describe_error(error)
            logger.debug("cannot check provider {} for capacity: {}", watch.provider, cause)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - check again at the usual interval
            bug = error
        with self._lock:
            is_watched = self._watches.get((watch.group, watch.provider)) is watch
            if not is_watched or watch.check is not check:
                return
            watch.check = None
            watch.abandon_checks()
            advice = "queued tasks do not move there until a check succeeds"
            self._background.report(watch.name, bug, advice)
            watch.due_at = later(self._clock.now(), self._time_until_next_check(watch, room))
            self._report_capacity_if_changed(watch, room)
            self._set_timer()

    def _capacity_of(self, watch: _CapacityCheckSchedule) -> Room:
        """Ask the provider whether it has capacity for the queued task."""
        view = self._view()
        desired = view.desired
        spec = desired.nodes.get(watch.task)
        task = view.node(watch.task)
        provider = self._providers.get(watch.provider)
        if spec is None or task is None or provider is None:
            return Room.FULL
        identity = attempt_identity(spec.run_id, watch.task, task.attempt)
        return _query_capacity(provider, identity, desired.spec_on_provider(spec, watch.provider))

    def _time_until_next_check(self, watch: _CapacityCheckSchedule, room: Room) -> timedelta:
        is_paid = Capabilities.of(self._providers.get(watch.provider)).is_paid
        if is_paid or room is Room.UNKNOWN:
            return SHARED_PAUSE
        return OWN_PAUSE

    def _report_capacity_if_changed(self, watch: _CapacityCheckSchedule, room: Room) -> None:
        """Tell the driver a provider's capacity, `room`, if it differs from the last one known."""
        backlog = self._view().backlogs.get(watch.group)
        if backlog is not None and backlog.seen.get(watch.provider) is not room:
            self._tell(RoomSeen(watch.group, watch.provider, room))


def _query_capacity(provider: Provider, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Room:
    """Return the provider's capacity for this task.  Raises whatever the provider raises."""
    room = Room.UNKNOWN
    if (shows := Capabilities.of(provider).room) is not None:
        room = cast("Room", check_type(shows.room_for(identity, spec), Room))
    if room is Room.UNKNOWN:
        # A task might give up its place in another provider's queue to move here.  So check that
        # this provider is at least reachable: listing its machines raises an error otherwise.
        checked_listing(provider, identity.run_id)
    return room

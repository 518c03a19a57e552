"""Keeps each target's notifications until they are delivered, on a thread for each target."""

import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from cluster_reconciler.actors.service.notify.deduplication import LIMITED
from cluster_reconciler.actors.service.notify.delivery import Failure, deliver, name_of
from cluster_reconciler.actors.service.notify.notification import Notification
from cluster_reconciler.actors.shapes.schema.notify_targets import NotifyTarget
from cluster_reconciler.actors.shapes.shape_file import LoadedShape

PAUSES_S = (1.0, 10.0, 60.0)
"""The successive delays, in seconds, before retrying a failed webhook.  While the run is ending,
every retry uses the shortest delay.
"""
END_S = 10.0
"""The extra seconds, on top of the longest delivery timeout, that an ending run waits for pending
notifications.
"""

Waiting = dict[str, list[Notification]]
"""Maps the key of each notification target (a webhook or command) to its undelivered notifications.
"""


class Outbox:
    """Queues notifications, and delivers them with retries.  It is thread-safe."""

    def __init__(
        self,
        file: LoadedShape,
        waiting: Waiting,
        lock: threading.RLock,
        save: Callable[[], None],
        warn: Callable[[str, str | None], None],
    ) -> None:
        """Create an outbox for the notification targets of the shape file `file`.

        Args:
            waiting: the queues of undelivered notifications, which the outbox updates in place.
            lock: held while changing `waiting` or calling `save`.
            save: writes `waiting` to disk.
            warn: called as `warn(target, error)` when a delivery fails, and as
                `warn(target, None)` to withdraw that warning.
        """
        self._file, self._waiting, self._lock = file, waiting, lock
        self._save, self._warn = save, warn
        self._threads: dict[str, threading.Thread] = {}
        self._ends, self._is_given_up = threading.Event(), threading.Event()

    def use(self, file: LoadedShape) -> None:
        """Switch to this shape file's notification targets, dropping anything queued for removed
        targets.
        """
        with self._lock:
            before, self._file = self._file, file
            kept = {target.key for target in file.notify}
            for key in {*self._waiting, *(target.key for target in before.notify)} - kept:
                self._waiting.pop(key, None)
                self._warn(key, None)

    def add(self, notification: Notification) -> None:
        """Queue the notification for each target that subscribes to it.  Call `send` afterwards."""
        with self._lock:
            for target in self._file.notify:
                if not target.on or notification.event in target.on:
                    self._waiting.setdefault(target.key, []).append(notification)

    def send(self) -> None:
        """Start delivering the queued notifications in the background."""
        with self._lock:
            for key in self._waiting.keys() - self._threads.keys():
                thread = threading.Thread(target=self._work, args=[key], name="notify", daemon=True)
                with suppress(RuntimeError):  # There is no thread now.  The next call tries again.
                    thread.start()
                    self._threads[key] = thread

    def close(self, seconds: float | None = None) -> None:
        """Wait up to `seconds` for the queued notifications to be delivered, and then abort any
        remaining deliveries.

        The default is a little more than the longest timeout of any notification target.
        """
        self._ends.set()
        self.send()
        with self._lock:
            threads = [*self._threads.values()]
        longest = max((target.timeout.total_seconds() for target in self._file.notify), default=0.0)
        deadline = monotonic() + (longest + END_S if seconds is None else seconds)
        try:
            for thread in threads:
                thread.join(max(0.0, deadline - monotonic()))
        finally:
            self._is_given_up.set()
            for thread in threads:
                thread.join(1.0)
        for target in self._file.notify if seconds is None else ():
            if late := self._waiting.get(target.key):
                self._report(target, late[0], Failure("the run has ended, and its time is up"))

    def _work(self, key: str) -> None:
        while delivery := self._next(key):
            target, notification = delivery
            failure = self._tried(target, notification)
            if failure is not None and self._is_given_up.is_set():
                return  # It stays stored for the next reconciler.
            with self._lock:
                if notification in (waiting := self._waiting.get(key, [])):
                    waiting.remove(notification)
                    self._save()
                    self._report(target, notification, failure)

    def _next(self, key: str) -> tuple[NotifyTarget, Notification] | None:
        with self._lock:
            if self._is_given_up.is_set():
                return None
            if not (waiting := self._waiting.get(key)):
                self._waiting.pop(key, None)
                del self._threads[key]
                return None
            target = next(target for target in self._file.notify if target.key == key)
            # The time at the end may not suffice for all, so what recurs comes last.
            return target, min(waiting, key=_recurs)

    def _tried(self, target: NotifyTarget, notification: Notification) -> Failure | None:
        failure = None
        for pause in (*PAUSES_S, None):
            failure = deliver(target, notification, self._file, self._is_given_up.is_set)
            if failure is None or not failure.may_pass or pause is None:
                break
            if self._is_given_up.is_set() or self._is_in_the_way(notification):
                break
            self._report(target, notification, Failure(f"{failure.cause}; it is tried again"))
            if self._ends.wait(pause) and self._is_given_up.wait(PAUSES_S[0]):
                break
        return failure

    def _is_in_the_way(self, notification: Notification) -> bool:
        """Return whether to stop retrying this low-priority notification, because the run is ending
        and more important ones are waiting.
        """
        with self._lock:
            others = (other for waiting in self._waiting.values() for other in waiting)
            return self._ends.is_set() and _recurs(notification) and not all(map(_recurs, others))

    def _report(
        self, target: NotifyTarget, notification: Notification, failure: Failure | None
    ) -> None:
        name = name_of(target, self._file)
        missed = f"notify: {name} has not got the notification `{notification.event}`"
        with self._lock:
            if any(current.key == target.key for current in self._file.notify):
                self._warn(target.key, f"{missed}: {failure.cause}" if failure else None)


def _recurs(notification: Notification) -> bool:
    return notification.event in LIMITED and not notification.left

"""Keeps each target's notifications until they are delivered, on a thread for each target."""

import threading
from collections.abc import Callable
from functools import partial
from time import monotonic

from cluster_reconciler.actors.runs.manager.notify.deduplication import LIMITED
from cluster_reconciler.actors.runs.manager.notify.delivery import (
    DeliveryFailure,
    deliver,
    redacted_target_label,
)
from cluster_reconciler.actors.runs.manager.notify.notification import Notification
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import NotifyTarget
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner, Loop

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
        background: BackgroundRunner,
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
        self._save, self._warn, self._background = save, warn, background
        self._loops: dict[str, Loop] = {}
        self._ends, self._is_given_up = threading.Event(), threading.Event()

    def update_targets(self, file: LoadedShape) -> None:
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
        # Take no lock, because `close` must work while a stuck thread holds it.
        for target in self._file.notify:
            if self._waiting.get(key := target.key):
                name = (
                    f"the sending of notifications to {redacted_target_label(target, self._file)}"
                )
                step = partial(self._deliver_next, key)
                loop = self._background.repeat(
                    name, step, thread="notify", after=None, limit_s=NO_LIMIT
                )
                self._loops.setdefault(key, loop).wake()

    def close(self, seconds: float | None = None) -> None:
        """Wait up to `seconds` for the queued notifications to be delivered, and then abort any
        remaining deliveries.

        The default is a little more than the longest timeout of any notification target.
        """
        self._ends.set()
        self.send()
        loops = [*self._loops.values()]
        longest = max((target.timeout.total_seconds() for target in self._file.notify), default=0.0)
        deadline = monotonic() + (longest + END_S if seconds is None else seconds)
        try:
            for loop in loops:
                loop.join(max(0.0, deadline - monotonic()))
        finally:
            self._is_given_up.set()
            for loop in loops:
                loop.join(1.0)
        for target in self._file.notify if seconds is None else ():
            for late in [*self._waiting.get(target.key, ())]:
                self._update_delivery_warning(
                    target, late, DeliveryFailure("delivery timed out after the run ended")
                )

    def _deliver_next(self, key: str) -> float | None:
        """Deliver the next notification to the target with this key.  Return None if none waits."""
        if not (delivery := self._next_delivery(key)):
            return None
        target, notification = delivery
        failure = self._deliver_with_retries(target, notification)
        if failure is not None and self._is_given_up.is_set():
            # Leave the notification in the stored queue, for the next reconciler to send.
            return None
        with self._lock:
            if notification in (waiting := self._waiting.get(key, [])):
                waiting.remove(notification)
                self._save()
                self._update_delivery_warning(target, notification, failure)
        return 0.0

    def _next_delivery(self, key: str) -> tuple[NotifyTarget, Notification] | None:
        """Return the target with this key and its next notification, or None to end its thread.

        A target is a webhook or a command that receives notifications.
        """
        with self._lock:
            if self._is_given_up.is_set():
                return None
            if not (waiting := self._waiting.get(key)):
                self._waiting.pop(key, None)
                return None
            target = next(target for target in self._file.notify if target.key == key)
            # Send low-priority notifications, such as `job_failed`, after all others.  A run that
            # is ending might not have time to send everything.
            return target, min(waiting, key=_is_low_priority)

    def _deliver_with_retries(
        self, target: NotifyTarget, notification: Notification
    ) -> DeliveryFailure | None:
        failure = None
        for pause in (*PAUSES_S, None):
            failure = self._deliver_once(target, notification)
            if failure is None or not failure.may_pass or pause is None:
                break
            if self._is_given_up.is_set() or self._blocks_urgent_notifications(notification):
                break
            with self._lock:
                self._update_delivery_warning(
                    target, notification, DeliveryFailure(f"{failure.cause}; it is tried again")
                )
            if self._ends.wait(pause) and self._is_given_up.wait(PAUSES_S[0]):
                break
        return failure

    def _deliver_once(self, target: NotifyTarget, sent: Notification) -> DeliveryFailure | None:
        name = f"the notification `{sent.event}` to {redacted_target_label(target, self._file)}"
        limit_s = target.timeout.total_seconds() + self._background.limit_s
        try:
            with self._background.timed(name, limit_s):
                return deliver(target, sent, self._file, self._is_given_up.is_set)
        except Exception as error:  # noqa: BLE001 - the later notifications must get their turn
            # Leave out the error's message, which may contain the webhook's URL.
            return DeliveryFailure(f"an unexpected {type(error).__name__}", may_pass=True)

    def _blocks_urgent_notifications(self, notification: Notification) -> bool:
        """Return whether to stop retrying this low-priority notification, because the run is ending
        and more important ones are waiting.
        """
        with self._lock:
            others = (other for waiting in self._waiting.values() for other in waiting)
            return (
                self._ends.is_set()
                and _is_low_priority(notification)
                and not all(map(_is_low_priority, others))
            )

    def _update_delivery_warning(
        self, target: NotifyTarget, notification: Notification, failure: DeliveryFailure | None
    ) -> None:
        """Warn that the target has missed a notification, or clear that warning on success."""
        name = redacted_target_label(target, self._file)
        missed = f"notify: {name} did not receive the notification `{notification.event}`"
        if any(current.key == target.key for current in self._file.notify):
            self._warn(target.key, f"{missed}: {failure.cause}" if failure else None)


def _is_low_priority(notification: Notification) -> bool:
    """Return whether the notification is of a kind that can recur, such as `job_failed`, and names
    no machines that were left behind.
    """
    return notification.event in LIMITED and not notification.left

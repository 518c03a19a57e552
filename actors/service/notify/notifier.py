"""Watches one run on a background thread, and sends its notifications.

The end of a run is reported after its drain and before its folder is archived.  If the reconciler
is killed in between, the next one sends that notification.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from time import monotonic

import msgspec
from msgspec import Struct, field

from cluster_reconciler.actors.control.api.jobs import with_counts
from cluster_reconciler.actors.control.api.reports import RunInfo, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.changes.provisioning_errors import ProvisioningErrors
from cluster_reconciler.actors.service.notify import alerts
from cluster_reconciler.actors.service.notify.deduplication import Deduplicator, Passed
from cluster_reconciler.actors.service.notify.delivery import masking
from cluster_reconciler.actors.service.notify.notification import Alert, notification_of
from cluster_reconciler.actors.service.notify.outbox import Outbox, Waiting
from cluster_reconciler.actors.service.status_view import view_of_run

FILE = "notifications.json"
LOOK_S, LOOK_MAX_S = 1.0, 30.0
LEAVING_S = 1.0
"""The seconds to wait for pending notifications when the reconciler exits but the run continues.
The next reconciler sends any that remain.
"""
_EVENTS_MAX = 50_000
"""The maximum number of event batches read in one check for alerts, so that the check ends even if
nodes print output nonstop.
"""


class _Stored(Struct):
    deduplicator: Deduplicator = field(default_factory=Deduplicator, name="flood")
    """The record of sent alerts.  Its JSON key is `flood`, for compatibility with earlier releases.
    """
    waiting: Waiting = {}
    failures: dict[str, alerts.Failures] = {}
    """The nodes' recent failures, if Slurm runs the reconciler: one pass sees too few of them."""


class Notifier:
    """Sends the notifications for one run.

    It is thread-safe, and only `end` waits for delivery.
    """

    def __init__(
        self,
        desired: DesiredShape,
        info: Callable[[], RunInfo],
        folder: RunFolder | None,
        warn: Callable[[str], None],
    ) -> None:
        """Load the run's sent and pending notifications from `folder`.

        `warn` is called for delivery failures that happen after the cluster has shut down.
        """
        self._desired, self._info, self._folder, self._warn_late = desired, info, folder, warn
        self._lock, self._ended = threading.RLock(), threading.Event()
        self._looking = threading.Lock()
        self._stored, self._written = _read(folder), b""
        self._deduplicator = self._stored.deduplicator
        waiting = self._stored.waiting
        self.outbox = Outbox(desired.file, waiting, self._lock, self._save, self._warn)
        self._reported: set[str] = set()
        self._alerts = alerts.Alerts(self._stored.failures if desired.file.has_passes else None)
        self._errors = ProvisioningErrors()
        # This instance only observes.  The one in `desired` decides whether the run ends.
        self._errors.goes_on = True
        self._events = desired.cluster.internals.subscriptions.reader(past=True)

    def begin(self, *, watches: bool) -> None:
        """Start delivering the notifications that are already queued.

        If `watches` is true, also start a thread that checks the run for new things to notify
        about.
        """
        self.outbox.use(self._desired.file)
        self.outbox.send()
        if watches:
            self._desired.before_repeat = self.look  # Its results may be newer than the last look.
            with suppress(RuntimeError):  # There is no thread, which ends the run.
                threading.Thread(target=self._watch, name="notify", daemon=True).start()

    def keep_trying(
        self, left: Sequence[object], results: RunStatus | None, lasts: float | None
    ) -> None:
        """Send a notification that the machines in `left` were not removed within the shutdown
        timeout, and that the reconciler is still trying.
        """
        advice = "the reconciler keeps trying"
        self._send_last([alerts.machines_left([*map(str, left)], results, lasts, advice)], results)

    def end(
        self,
        left: Sequence[object] | None,
        results: RunStatus | None,
        error: str | None,
        lasts: float | None,
        down: str,
    ) -> None:
        """Send the run's final notifications, and wait for their delivery.  Only the first call has
        any effect.

        Args:
            left: the machines that could not be removed, or None if no removal was attempted.
            lasts: the seconds until those machines shut themselves down, if they do.
            down: the command that the user can run to retry removing them.
        """
        with self._lock:
            if self._ended.is_set():
                return
            self._ended.set()
            self._hear()
            last: list[Alert] = []
            if left:
                names = [*map(str, left)]
                advice = f"{down} tries again"
                last.append(alerts.machines_left(names, results, lasts, advice))
            if left is not None:
                last += self._alerts.of_end(results, None if left else error)
            elif error:
                last.append(alerts.stopped("the reconciler has ended without a drain", error))
            were_left = self._deduplicator.was_sent("machines_left")
            self._send_last(last, results)
            if left is not None and not left and (were_left or self._deduplicator.held):
                gone = alerts.stopped("the run has ended, and its machines are gone")
                self._send_last([gone], results)
        # If Slurm runs the reconciler, the next one may be hours away.
        is_pass = self._folder is not None and self._folder.has_passes()
        self.outbox.close(LEAVING_S if left is None and not (error or is_pass) else None)

    def look(self) -> None:
        """Check the run now, and send notifications for any new alerts."""
        with self._looking, suppress(ClusterError):  # `end` reports a slow or dead driver.
            if self._desired.file.notify:
                self._look()

    def _watch(self) -> None:
        pause = LOOK_S
        while not self._ended.wait(pause):
            began = monotonic()
            self.look()
            pause = max(LOOK_S, min(LOOK_MAX_S, 200 * (monotonic() - began)))

    def _look(self) -> None:
        desired, cluster = self._desired, self._desired.cluster
        self._errors.look(cluster, lambda _: None)
        seen = cluster.status(details=False)
        status = view_of_run(self._info(), desired, cluster.shape, seen)
        waits = desired.stalled_waits()
        with self._lock:
            if self._ended.is_set():
                return
            self._hear()  # Read the events after the status, so that they cover every result in it.
            if desired.is_spent or cluster.is_draining:
                spent = alerts.of_budget(status.run.spend if desired.is_spent else None)
                self._send(self._deduplicator.passed_last(spent), status.run)
                return
            self._deduplicator.forget("stopped")
            # Otherwise a block ends the run, and the notification of that end gives the cause.
            blocked = self._errors.why_stalled(seen) if desired.provisioning.goes_on else None
            current_alerts = self._alerts.of_running(status, seen.stalled, blocked, waits)
            self._send(self._deduplicator.passed(current_alerts, status.at), status.run)
            self._send(self._deduplicator.passed_last(self._alerts.of_kept(status)), status.run)

    def _hear(self) -> None:
        for _ in range(_EVENTS_MAX):
            if not (self._events.is_ready() and (events := self._events.get())):
                break
            for event in events:
                self._alerts.hear(event)
                self._errors.hear(event, self._desired.cluster)
                if event.kind in {EventKind.SUCCEEDED, EventKind.GIVEN_UP}:
                    self._deduplicator.forget("succeeded", "failed")

    def _send_last(self, last_alerts: Iterable[Alert], results: RunStatus | None) -> None:
        run = with_counts(results.run, results.nodes) if results else self._info()
        with self._lock:
            self._send(self._deduplicator.passed_last(last_alerts), run)

    def _send(self, passed: Passed, run: RunInfo) -> None:
        for alert, suppressed in passed:
            mask = masking(self._desired.file)
            self.outbox.add(notification_of(alert, run, datetime.now(UTC), suppressed, mask))
        self._save()  # Before the delivery: a kill may then repeat one, but loses none.
        self.outbox.send()

    def _save(self) -> None:
        with suppress(OSError, UnicodeError):  # The notifications go out all the same.
            if self._folder and (data := msgspec.json.encode(self._stored)) != self._written:
                self._folder.write(FILE, data)
                self._written = data

    def _warn(self, key: str, text: str | None) -> None:
        if not self._ended.is_set():
            self._desired.cluster.internals.notices.warn(f"notify {key}", text)
        elif text is not None and text not in self._reported:
            self._reported.add(text)
            self._warn_late(text)


def _read(folder: RunFolder | None) -> _Stored:
    if folder is not None:
        with suppress(OSError, msgspec.DecodeError):
            stored = msgspec.json.decode((folder.path / FILE).read_bytes(), type=_Stored)
            stored.deduplicator.take_over(datetime.now(UTC))
            return stored
    return _Stored()

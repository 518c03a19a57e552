"""Watches one run on a background thread, and sends its notifications.

The end of a run is reported after its drain and before its folder is archived.  If the reconciler
is killed in between, the next one sends that notification.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from time import monotonic

import msgspec
from msgspec import Struct, field

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.runs.control.api.jobs import with_job_counts
from cluster_reconciler.actors.runs.control.api.reports import RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.changes.provisioning_errors import (
    ProvisioningErrorMonitor,
)
from cluster_reconciler.actors.runs.manager.notify import alerts
from cluster_reconciler.actors.runs.manager.notify.deduplication import (
    AlertDeduplicator,
    AlertsToSend,
)
from cluster_reconciler.actors.runs.manager.notify.delivery import secret_masker
from cluster_reconciler.actors.runs.manager.notify.notification import Alert, notification_of
from cluster_reconciler.actors.runs.manager.notify.outbox import Outbox, Waiting
from cluster_reconciler.actors.runs.manager.status_view import basic_run_status
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.locks import held

FILE = "notifications.json"
CHECK_INTERVAL_S, CHECK_INTERVAL_MAX_S = 1.0, 30.0
LEAVING_S = 1.0
"""The seconds to wait for pending notifications when the reconciler exits but the run continues.
The next reconciler sends any that remain.
"""
_CHECKING = "the check for new notifications"
_EVENTS_MAX = 50_000
"""The maximum number of event batches read in one check for alerts, so that the check ends even if
nodes print output nonstop.
"""


class _NotifierState(Struct):
    """The record of sent and queued notifications, which is saved for the next reconciler."""

    deduplicator: AlertDeduplicator = field(default_factory=AlertDeduplicator, name="flood")
    """The record of sent alerts.  Its JSON key is `flood`, for compatibility with earlier releases.
    """
    waiting: Waiting = {}
    failures: dict[str, alerts.RecentNodeFailures] = {}
    """The nodes' recent failures, if Slurm runs the reconciler: one pass sees too few of them."""


class Notifier:
    """Sends the notifications for one run.

    It is thread-safe, and only `end` waits for delivery.
    """

    def __init__(
        self,
        desired: ShapeFileApplier,
        info: Callable[[], RunInfo],
        folder: RunFolder | None,
        warn: Callable[[str], None],
        background: BackgroundRunner,
    ) -> None:
        """Load the run's sent and pending notifications from `folder`.

        `warn` is called for delivery failures that happen after the cluster has shut down.
        """
        self._desired, self._info, self._folder, self._warn_late = desired, info, folder, warn
        self._lock, self._ended = threading.RLock(), threading.Event()
        self._check_lock, self._background = threading.Lock(), background
        self._unqueued: list[tuple[Alert, Mapping[str, int], RunInfo]] = []
        """The alerts that count as sent, but have not become notifications yet."""
        self._stored, self._written = _read_notifier_state(folder), b""
        self._deduplicator = self._stored.deduplicator
        waiting = self._stored.waiting
        self.outbox = Outbox(
            desired.file,
            waiting,
            self._lock,
            self._save_delivery_state,
            self._set_delivery_warning,
            background,
        )
        self._reported: set[str] = set()
        self._alerts = alerts.AlertBuilder(
            self._stored.failures if desired.file.has_passes else None
        )
        self._errors = ProvisioningErrorMonitor()
        # Set `goes_on`, because `self._errors.why_stalled` returns nothing without it.  This does
        # not affect whether errors end the run, which `desired.provisioning` decides.
        self._errors.goes_on = True
        self._events = desired.cluster.internals.subscriptions.open_reader(past=True)

    def begin(self, *, watches: bool) -> None:
        """Start delivering the notifications that are already queued.

        If `watches` is true, also start a thread that checks the run for new things to notify
        about.
        """
        self.outbox.update_targets(self._desired.file)
        self.outbox.send()
        if watches:
            # Also check for alerts just before jobs are rerun, so that their previous results are
            # still reported.
            self._desired.before_repeat = self.check_alerts
            self._background.repeat(_CHECKING, self._poll, thread="notify", after=CHECK_INTERVAL_S)

    def notify_machines_left(
        self, left: Sequence[object], results: RunStatus | None, lasts: float | None
    ) -> None:
        """Send a notification that the machines in `left` were not removed within the shutdown
        timeout, and that the reconciler is still trying.
        """
        advice = "the reconciler keeps trying"
        with self._background.guarded("the notification `machines_left`"):
            self._send_final_alerts(
                [alerts.machines_left_alert([*map(str, left)], results, lasts, advice)], results
            )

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
        if self._ended.is_set():
            return
        self._ended.set()
        guarded = self._background.guarded
        with (
            guarded("the run's last notification", "it is not sent"),
            held(self._lock, self._background.limit_s),
        ):
            with guarded(_CHECKING, "the last notification may lack details"):
                self._record_failures_from_events()
            last: list[Alert] = []
            if left:
                names = [*map(str, left)]
                advice = f"{down} tries again"
                last.append(alerts.machines_left_alert(names, results, lasts, advice))
            if left is not None:
                last += self._alerts.final_alerts(results, None if left else error)
            elif error:
                last.append(
                    alerts.run_stopped_alert(
                        "the reconciler has exited without removing the run's machines", error
                    )
                )
            were_left = self._deduplicator.was_sent("machines_left")
            self._send_final_alerts(last, results)
            if (
                left is not None
                and not left
                and (were_left or self._deduplicator.suppressed_counts)
            ):
                gone = alerts.run_stopped_alert("the run has ended, and its machines are gone")
                self._send_final_alerts([gone], results)
        # A Slurm pass must wait for its notifications to be delivered, because the next pass may be
        # hours away.
        is_pass = self._folder is not None and self._folder.has_passes()
        # Wait only `LEAVING_S` seconds if an ordinary reconciler exits without an error and leaves
        # its nodes running.  The next reconciler sends the remaining notifications.
        self.outbox.close(LEAVING_S if left is None and not (error or is_pass) else None)

    def check_alerts(self) -> None:
        """Check the run now, and send notifications for any new alerts."""
        with self._background.guarded(_CHECKING):
            self._poll()

    def _poll(self) -> float | None:
        """Send any new alerts.  Return the pause until the next check, or None after `end`."""
        began = monotonic()
        # Skip this check if the driver does not answer.  If the driver has died, the run's final
        # notification tells the user.
        with held(self._check_lock, self._background.limit_s), suppress(ClusterError):
            if self._ended.is_set():
                return None
            if self._desired.file.notify:
                self._send_new_alerts()
        self._background.report(_CHECKING, None)
        return max(CHECK_INTERVAL_S, min(CHECK_INTERVAL_MAX_S, 200 * (monotonic() - began)))

    def _send_new_alerts(self) -> None:
        """Check the run's status for things to notify about, and send those not yet sent."""
        desired, cluster = self._desired, self._desired.cluster
        self._errors.check_blocked_nodes(cluster, lambda _: None)
        seen = cluster.status(details=False)
        status = basic_run_status(self._info(), desired, cluster.shape, seen)
        waits = desired.stalled_waits()
        with self._lock:
            if self._ended.is_set():
                return
            # Read the events only now, so that no job result in `status` lacks its event.
            self._record_failures_from_events()
            if desired.is_budget_spent or cluster.is_draining:
                spent = alerts.budget_alerts(status.run.spend if desired.is_budget_spent else None)
                self._send(self._deduplicator.filter_final_alerts(spent), status.run)
                return
            self._deduplicator.forget("stopped")
            # Alert about nodes that cannot get a machine, unless that problem is going to end the
            # run.  In that case, the run's final notification reports the problem.
            blocked = self._errors.why_stalled(seen) if desired.provisioning.goes_on else None
            current_alerts = self._alerts.current_alerts(status, seen.stalled, blocked, waits)
            self._send(self._deduplicator.filter_alerts(current_alerts, status.at), status.run)
            self._send(
                self._deduplicator.filter_final_alerts(self._alerts.jobs_finished_alerts(status)),
                status.run,
            )

    def _record_failures_from_events(self) -> None:
        """Read the cluster's pending events, and record the failures that may cause alerts."""
        for _ in range(_EVENTS_MAX):
            if not (self._events.is_ready() and (events := self._events.get())):
                break
            for event in events:
                self._alerts.record_event(event)
                self._errors.record_event(event, self._desired.cluster)
                if event.kind in {EventKind.SUCCEEDED, EventKind.GIVEN_UP}:
                    self._deduplicator.forget("succeeded", "failed")

    def _send_final_alerts(self, last_alerts: Iterable[Alert], results: RunStatus | None) -> None:
        """Send alerts about the end of the run, skipping duplicates but ignoring rate limits."""
        run = with_job_counts(results.run, results.nodes) if results else self._info()
        with held(self._lock, self._background.limit_s):
            self._send(self._deduplicator.filter_final_alerts(last_alerts), run)

    def _send(self, passed: AlertsToSend, run: RunInfo) -> None:
        """Turn the filtered alerts into notifications, queue them, and start their delivery."""
        self._unqueued += [(alert, suppressed, run) for alert, suppressed in passed]
        for entry in [*self._unqueued]:
            alert, suppressed, info = entry
            name = f"the notification `{alert.event}`"
            with self._background.guarded(name, "it is tried again while the run lasts"):
                mask = secret_masker(self._desired.file)
                self.outbox.add(notification_of(alert, info, datetime.now(UTC), suppressed, mask))
                self._unqueued.remove(entry)
        # Save the queue before sending, so that no notification is lost if this process is killed.
        # At worst, a notification is sent twice.
        self._save_delivery_state()
        self.outbox.send()

    def _save_delivery_state(self) -> None:
        """Save which notifications were sent or are queued, for the next reconciler."""
        # A failure to save must not keep the notifications from being sent.
        with (
            self._background.guarded("the saving of notifications"),
            suppress(OSError, UnicodeError),
        ):
            if self._folder and (data := msgspec.json.encode(self._stored)) != self._written:
                self._folder.write(FILE, data)
                self._written = data

    def _set_delivery_warning(self, key: str, text: str | None) -> None:
        """Show a warning about the notification target `key`, or clear the warning if `text` is
        None.
        """
        if not self._ended.is_set():
            self._desired.cluster.internals.notices.warn(f"notify {key}", text)
        elif text is not None and text not in self._reported:
            self._reported.add(text)
            self._warn_late(text)


def _read_notifier_state(folder: RunFolder | None) -> _NotifierState:
    """Load an earlier reconciler's record of sent and queued notifications, or start a new one."""
    if folder is not None:
        with suppress(OSError, msgspec.DecodeError):
            stored = msgspec.json.decode((folder.path / FILE).read_bytes(), type=_NotifierState)
            stored.deduplicator.note_reconciler_restart(datetime.now(UTC))
            return stored
    return _NotifierState()

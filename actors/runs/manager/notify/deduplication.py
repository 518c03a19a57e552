"""Decides which alerts to send: each only once, and recurring ones at growing intervals."""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.actors.runs.manager.notify.notification import Alert, SuppressedCounts
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import Event

FIRST_PAUSE, LONGEST_PAUSE = timedelta(minutes=10), timedelta(hours=6)
SETTLING = timedelta(minutes=30)
"""How long a restarted reconciler assumes that previously notified problems persist.  It needs this
time to detect them again, and would otherwise notify twice.
"""

LIMITED: frozenset[Event] = frozenset(
    {"job_failed", "crash_loop", "stalled", "no_machines", "idle", "machines_left"}
)
"""The kinds of notification that are rate-limited, because they can recur without user action."""


AlertsToSend = Iterator[tuple[Alert, SuppressedCounts]]


class _RateLimit(Struct):
    """Tracks one kind of alert: which occurrences were seen, how many were held back, and when the
    next alert may be sent.
    """

    seen: dict[str, int] = {}
    held: int = 0
    opens_at: datetime | None = None
    pause: timedelta = FIRST_PAUSE


class AlertDeduplicator(Struct):
    """Remembers which alerts were sent.  It is saved to disk, so that a restarted reconciler does
    not send them again.
    """

    gates: dict[str, _RateLimit] = {}
    settles_at: datetime | None = None

    def note_reconciler_restart(self, now: datetime) -> None:
        """Avoid resending alerts after a reconciler restart at `now`.

        The new reconciler needs a while to notice ongoing problems.  During that time, a problem
        that seems to be gone is not treated as resolved.
        """
        self.settles_at = now + SETTLING

    def filter_alerts(self, alerts: Iterable[Alert], now: datetime) -> AlertsToSend:
        """Filter `alerts`, all the conditions that hold now, down to those that should be sent.

        An alert is dropped if it was already sent, and held back if its kind was sent too recently.
        Yield `(alert, suppressed)` pairs, where `suppressed` counts the occurrences held back since
        the last message of that kind.
        """
        holding = {alert.event: alert for alert in alerts}
        if self.settles_at is None or now >= self.settles_at:
            for event in LIMITED.intersection(self.gates):
                gate = self.gates[event]
                counts = holding[event].counts if event in holding else {}
                gate.seen = {key: count for key, count in gate.seen.items() if key in counts}
        for event, alert in holding.items():
            news, gate = self._count_new_occurrences(alert), self.gates[event]
            if gate.opens_at is not None and now < gate.opens_at:
                gate.held += news
            elif news or gate.held:
                if event in LIMITED:
                    is_calm = gate.opens_at is None or now - gate.opens_at > LONGEST_PAUSE
                    gate.pause = FIRST_PAUSE if is_calm else min(2 * gate.pause, LONGEST_PAUSE)
                    gate.opens_at = now + gate.pause
                suppressed, gate.held = gate.held, 0
                yield alert, {event: suppressed} if suppressed else {}

    def filter_final_alerts(self, alerts: Iterable[Alert]) -> AlertsToSend:
        """Yield the final alerts to send when the run or its jobs have ended.

        Duplicates are skipped, but rate limits do not apply.  The first alert also says how many
        earlier alerts the rate limits have suppressed.
        """
        for alert in alerts:
            if self._count_new_occurrences(alert):
                suppressed = self.suppressed_counts
                for gate in self.gates.values():
                    gate.held = 0
                yield alert, suppressed

    @property
    def suppressed_counts(self) -> SuppressedCounts:
        """Return, for each kind of alert, how many occurrences rate limiting has kept from the user
        so far.
        """
        return {event: gate.held for event, gate in self.gates.items() if gate.held}

    def was_sent(self, event: Event) -> bool:
        """Return whether an alert for this event was sent and is not known to be resolved."""
        return event in self.gates and bool(self.gates[event].seen)

    def forget(self, *events: Event) -> None:
        """Forget that alerts of these kinds were sent, so that the next one is not treated as a
        duplicate.
        """
        for event in events:
            self.gates.pop(event, None)

    def _count_new_occurrences(self, alert: Alert) -> int:
        """Return how many occurrences of the alert's problem are new, and mark them as seen."""
        seen = self.gates.setdefault(alert.event, _RateLimit()).seen
        news = sum(max(0, count - seen.get(key, 0)) for key, count in alert.counts.items())
        seen.update(alert.counts)
        return news

"""Decides which alerts to send: each only once, and recurring ones at growing intervals."""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.actors.service.notify.notification import Alert, Held
from cluster_reconciler.actors.shapes.schema.notify_targets import Event

FIRST_PAUSE, LONGEST_PAUSE = timedelta(minutes=10), timedelta(hours=6)
SETTLING = timedelta(minutes=30)
"""How long sent alerts are remembered after a takeover, until they can be detected again."""

LIMITED: frozenset[Event] = frozenset(
    {"job_failed", "crash_loop", "stalled", "no_machines", "idle", "machines_left"}
)
"""The events that are rate-limited, because they can recur without any action by the user."""


Passed = Iterator[tuple[Alert, Held]]


class _Gate(Struct):
    seen: dict[str, int] = {}
    held: int = 0
    opens_at: datetime | None = None
    pause: timedelta = FIRST_PAUSE


class Deduplicator(Struct):
    """Remembers which alerts were sent.  It is stored, so that a takeover does not repeat them."""

    gates: dict[str, _Gate] = {}
    settles_at: datetime | None = None

    def take_over(self, now: datetime) -> None:
        """Keep an earlier reconciler's sent alerts in memory until they can be detected again."""
        self.settles_at = now + SETTLING

    def passed(self, alerts: Iterable[Alert], now: datetime) -> Passed:
        """Given all current alerts, yield those to send now, each with its suppressed count."""
        holding = {alert.event: alert for alert in alerts}
        if self.settles_at is None or now >= self.settles_at:
            for event in LIMITED.intersection(self.gates):
                gate = self.gates[event]
                counts = holding[event].counts if event in holding else {}
                gate.seen = {key: count for key, count in gate.seen.items() if key in counts}
        for event, alert in holding.items():
            news, gate = self._news(alert), self.gates[event]
            if gate.opens_at is not None and now < gate.opens_at:
                gate.held += news
            elif news or gate.held:
                if event in LIMITED:
                    is_calm = gate.opens_at is None or now - gate.opens_at > LONGEST_PAUSE
                    gate.pause = FIRST_PAUSE if is_calm else min(2 * gate.pause, LONGEST_PAUSE)
                    gate.opens_at = now + gate.pause
                suppressed, gate.held = gate.held, 0
                yield alert, {event: suppressed} if suppressed else {}

    def passed_last(self, alerts: Iterable[Alert]) -> Passed:
        """Yield the new alerts without rate limiting, for the end of a run or its jobs.

        The first one carries the counts of everything that was suppressed.
        """
        for alert in alerts:
            if self._news(alert):
                suppressed = self.held
                for gate in self.gates.values():
                    gate.held = 0
                yield alert, suppressed

    @property
    def held(self) -> Held:
        """Return, by event, the number of suppressed occurrences that are not yet reported."""
        return {event: gate.held for event, gate in self.gates.items() if gate.held}

    def was_sent(self, event: Event) -> bool:
        """Return whether an alert for this event was sent and is not known to be resolved."""
        return event in self.gates and bool(self.gates[event].seen)

    def forget(self, *events: Event) -> None:
        """Forget these events, so that their next occurrence is sent again."""
        for event in events:
            self.gates.pop(event, None)

    def _news(self, alert: Alert) -> int:
        seen = self.gates.setdefault(alert.event, _Gate()).seen
        news = sum(max(0, count - seen.get(key, 0)) for key, count in alert.counts.items())
        seen.update(alert.counts)
        return news

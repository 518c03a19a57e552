"""The clocks that supply all times in states and messages, as timezone-aware UTC datetimes.

A clock never goes back and never raises: at `END_OF_TIME` it stops.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Protocol

END_OF_TIME = datetime.max.replace(tzinfo=UTC)


class Clock(Protocol):
    """A source of the current time."""

    def now(self) -> datetime:
        """Return the current time in UTC, which never goes backwards."""


class SystemClock:
    """A thread-safe clock that starts at the wall-clock time and then advances monotonically, so
    that changing the system time moves no deadline.
    """

    def __init__(
        self,
        wall: Callable[[], datetime] | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._start = _to_utc(wall() if wall is not None else datetime.now(UTC))
        self._monotonic = monotonic
        self._zero = monotonic()

    def now(self) -> datetime:
        """Return the current time, capped at `END_OF_TIME`."""
        try:
            # This runs for every message, so speed matters.  Calling `timedelta(...)` takes a third
            # longer than multiplying `timedelta.resolution` (one microsecond).
            return self._start + timedelta.resolution * round(
                (self._monotonic() - self._zero) * 1e6
            )
        except OverflowError:
            return END_OF_TIME


class ManualClock:
    """A clock for tests that moves only when it is advanced or set."""

    def __init__(self, start: datetime) -> None:
        self._now = _to_utc(start)

    def now(self) -> datetime:
        """Return the time to which the clock was last moved."""
        return self._now

    def advance(self, by: timedelta) -> datetime:
        """Move the clock forward, at most to `END_OF_TIME`, and return the new time.

        Raises:
            ValueError: the span is negative.
        """
        if by < timedelta(0):
            raise ValueError(f"cannot advance the clock by a negative duration: {by}")
        try:
            self._now = self._now + by
        except OverflowError:
            self._now = END_OF_TIME
        return self._now

    def set(self, to: datetime) -> datetime:
        """Set the time, and return it.

        Raises:
            ValueError: the moment is naive, or earlier than now.
        """
        moment = _to_utc(to)
        if moment < self._now:
            raise ValueError(
                f"cannot move the clock back from {self._now.isoformat()} to {moment.isoformat()}; "
                "create a new clock instead"
            )
        self._now = moment
        return moment


def _to_utc(moment: datetime) -> datetime:
    """Convert a datetime to UTC.  Raises ValueError if it has no time zone."""
    if moment.tzinfo is None:
        raise ValueError(
            f"a clock needs a timezone-aware datetime, found the naive {moment.isoformat()}; give "
            "it a time zone, such as tzinfo=UTC"
        )
    return moment.astimezone(UTC)

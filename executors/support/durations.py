"""Reads durations: programs give a timedelta or a number of seconds, people also "10s"."""

import re
from contextlib import suppress
from datetime import timedelta
from typing import Final, Literal

EXPECTED = 'a duration such as "500ms", "10s", "2m" or "1h", or a number of seconds'

DRAIN_TIMEOUT = timedelta(minutes=2)
"""The default time limit for stopping all nodes and destroying their machines.

Callers test `is DRAIN_TIMEOUT` to see that the user has set no limit.  Only then may they extend
the time.
"""

FINISH: Final = "finish"
Unattended = timedelta | Literal["finish"]
"""The type of the `unattended` setting, which says how long nodes keep running without a
reconciler: a duration, or "finish" to let jobs run to their end.

Internally it is split into a duration and an `UnattendedJobs`.
"""

_PART = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|m|h|d)\s*", re.ASCII)
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def checked_duration(
    name: str,
    value: timedelta | float,
    *,
    least: timedelta | None = timedelta(0),
    above: timedelta | None = None,
) -> timedelta:
    """Validate a duration given as a timedelta or in seconds, and return it as a timedelta.

    Args:
        name: what to call the value in an error message.
        least: the inclusive lower bound.  None allows negative durations.
        above: an exclusive lower bound, which replaces `least`.

    Raises:
        ValueError: the value is too short, not finite, or neither a timedelta nor a number.
    """
    span = value if isinstance(value, timedelta) else _timedelta_from_seconds(value)
    if above is not None:
        limit, fits = f" above {above.total_seconds():g}", span is not None and span > above
    elif least is not None:
        limit, fits = f", at least {least.total_seconds():g}", span is not None and span >= least
    else:
        limit, fits = "", True
    if span is None or not fits:
        raise ValueError(
            f"{name}: expected a timedelta or a number of seconds{limit}, found {value!r}"
        )
    return span


def checked_timeout(timeout: timedelta | float | None) -> timedelta | None:
    """Validate an argument named `timeout`, for which None means no limit.  Raises ValueError."""
    return None if timeout is None else checked_duration("timeout", timeout)


def in_seconds(span: timedelta | None) -> float | None:
    """Convert a duration to seconds.  None stays None."""
    return None if span is None else span.total_seconds()


def checked_unattended(value: timedelta | float | None) -> timedelta:
    """Validate a provider's `unattended` argument, where None means no time.  Raises ValueError."""
    return checked_duration("unattended", 0 if value is None else value)


def _timedelta_from_seconds(value: object) -> timedelta | None:
    """Convert seconds to a timedelta.  Return None for a bool, a non-number or an overflow."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        return None
    try:
        return timedelta(seconds=value)
    except OverflowError, ValueError:
        # The number is too large for a timedelta, or is NaN.
        return None


def parse_duration(value: object) -> timedelta:
    """Parse a duration such as "1m30s", or a number of seconds.  Raise ValueError if it is invalid
    or negative.
    """
    if isinstance(value, str) and value.strip() and not _PART.sub("", value).strip():
        value = sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(value))
    span = _timedelta_from_seconds(value)
    if span is None or span < timedelta(0):
        raise ValueError(EXPECTED)
    return span


def parse_duration_text(text: str) -> timedelta:
    """Parse a duration with units ("2m") or in seconds ("120").  Raise ValueError if invalid."""
    with suppress(ValueError):
        return parse_duration(float(text))
    return parse_duration(text)


def format_duration(value: timedelta) -> str:
    """Return a short, rounded text that `parse_duration` can read."""
    seconds = value.total_seconds()
    if seconds < 1:
        return f"{round(seconds * 1000)}ms"
    if seconds < 60:
        return f"{seconds:.1f}".removesuffix(".0") + "s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    parts = ((hours, "h"), (minutes, "m"), (rest, "s"))
    return "".join(f"{number}{unit}" for number, unit in parts if number)


def format_seconds(seconds: float) -> str:
    """Format a duration for a message, rounded to whole seconds and at least one."""
    return format_duration(timedelta(seconds=max(1, round(seconds))))

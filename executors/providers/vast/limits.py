"""Remembers for how long Vast.ai has asked not to be called."""

import math
import re
from contextlib import suppress
from datetime import UTC, datetime
from time import time

import httpx

from cluster_reconciler.executors.machines import Throttled

QUOTA = "search_quota_exceeded"
_DAY_S = 86400
HOLD_MAX_S = 3600.0
"""The longest `Retry-After` in seconds that is obeyed.  It is capped because machines keep costing
money while requests to destroy them wait.
"""
RECHECK_S = 60.0
"""The most seconds that a caller sleeps before checking again whether Vast.ai's rate limit has
ended.  One long sleep could overshoot, because timers pause while this computer is suspended.
"""


class RateLimits:
    """Tracks for how long each API endpoint is rate-limited.  Thread-safe."""

    def __init__(self) -> None:
        self._holds: dict[str, tuple[float, str]] = {}
        """For each limited endpoint, the Unix time at which the limit ends, and the reason."""

    def check(self, method: str, path: str) -> None:
        """Raise Throttled if this request must not be sent yet."""
        until, why = self._holds.get(_rate_limit_key(method, path), (0.0, ""))
        if (left := until - time()) > 0:
            raise Throttled(why, retry_after=min(left, RECHECK_S))

    def record_throttling(self, reply: httpx.Response, words: str, penalty: float) -> Throttled:
        """Record an HTTP 429 response, and return the error to raise.  `penalty` is the seconds to
        wait if the response does not say how long.
        """
        now = time()
        seconds = min(_numeric_header(reply, "Retry-After"), HOLD_MAX_S)
        why = f"Vast.ai limits the rate of requests ({words})"
        if QUOTA in reply.text:
            reset = _numeric_header(reply, "X-RateLimit-Reset") or now - now % _DAY_S + _DAY_S
            # If our clock is ahead of Vast.ai's, `reset` can seem to have passed already.  So wait
            # at least `RECHECK_S`.
            seconds = min(max(reset - now, seconds, RECHECK_S), _DAY_S)
            end = f"{datetime.fromtimestamp(round(now + seconds), UTC):%Y-%m-%d %H:%M} UTC"
            why = (
                f"the account's daily quota of searches at Vast.ai is used up until {end} "
                f"({words}); wait until then, or ask Vast.ai for a higher one"
            )
        elif not seconds:
            return Throttled(why, retry_after=penalty)
        elif seconds > RECHECK_S:
            why += f"; wait until {datetime.fromtimestamp(now + seconds, UTC):%H:%M:%S} UTC"
        self._holds[_rate_limit_key(reply.request.method, reply.request.url.path)] = (
            now + seconds,
            why,
        )
        return Throttled(why, retry_after=min(seconds, RECHECK_S))


def _rate_limit_key(method: str, path: str) -> str:
    """Return the key under which a request's rate limit is tracked: its method, and its path
    without numeric ids, as in "PUT /api/v0/instances".
    """
    return f"{method} {re.sub('/[0-9]+', '', path).rstrip('/')}"


def _numeric_header(reply: httpx.Response, name: str) -> float:
    """Return a header's value as a positive number, or 0 if it is missing or invalid."""
    with suppress(ValueError):
        value = float(reply.headers.get(name, ""))
        if 0 < value < math.inf:
            return value
    return 0.0

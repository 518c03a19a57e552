"""Defines the backoff delays and timeouts that a caller can configure."""

from datetime import timedelta

from msgspec import Struct


class RetryPolicy(Struct, frozen=True, gc=False):
    """The backoff delays and timeouts of a cluster.  An invalid value raises ValueError."""

    initial_delay: timedelta = timedelta(seconds=1)
    max_delay: timedelta = timedelta(seconds=60)
    jitter: float = 0.5
    """The largest fraction, from 0 to 1, by which each backoff is shortened at random."""
    operation_timeout: timedelta = timedelta(seconds=120)
    endpoint_probe_interval: timedelta = timedelta(seconds=2)
    endpoint_timeout: timedelta = timedelta(seconds=600)
    join_timeout: timedelta = timedelta(seconds=600)
    cancel_timeout: timedelta = timedelta(seconds=60)
    stable_after: timedelta = timedelta(seconds=60)
    least_delay: timedelta = timedelta(milliseconds=10)
    """The lower bound for all retry delays, polling intervals and timeouts.  It prevents busy
    loops, whatever the other settings are.
    """
    seed: int = 0
    """The random seed for the backoff's jitter.  If it is 0, a real run picks a seed and logs it,
    while a test cluster that is run step by step uses 0.
    """

    def __post_init__(self) -> None:
        """Check every field."""
        number = isinstance(self.jitter, int | float) and not isinstance(self.jitter, bool)
        if not (number and 0 <= self.jitter <= 1):
            raise ValueError(f"jitter must be between 0 and 1, found {self.jitter!r}")
        if not isinstance(self.seed, int) or isinstance(self.seed, bool):
            raise ValueError(f"seed must be a whole number, found {self.seed!r}")
        for field in (*_DURATIONS, "least_delay"):
            value: timedelta = getattr(self, field)
            if not isinstance(value, timedelta):
                raise ValueError(f"{field} must be a timedelta, found {value!r}")
            if value < timedelta(0) and field in _DURATIONS:
                raise ValueError(f"{field} must not be negative, found {value}")
        if self.least_delay <= timedelta(0):
            raise ValueError(f"least_delay must be greater than 0, found {self.least_delay}")


_DURATIONS = (
    "initial_delay",
    "max_delay",
    "operation_timeout",
    "endpoint_probe_interval",
    "endpoint_timeout",
    "join_timeout",
    "cancel_timeout",
    "stable_after",
)

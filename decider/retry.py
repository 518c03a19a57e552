"""Computes how long to wait before a retry.

Nothing here reads a clock or a random source: the random part of a wait follows from the policy's
seed and from what is retried.  So a run can be repeated, and nodes that fail together do not retry
together.
"""

from datetime import UTC, datetime, timedelta
from hashlib import blake2b

from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, RetryPolicy, RunId

END_OF_TIME = datetime.max.replace(tzinfo=UTC)

_MICROSECOND = timedelta(microseconds=1)
_DOUBLINGS_MAX = 67
"""The most doublings of a backoff.  2^67 microseconds already exceed every timedelta."""


def later(moment: datetime, wait: timedelta) -> datetime:
    """Return `moment + wait`, or END_OF_TIME if the sum overflows."""
    try:
        return moment + wait
    except OverflowError:
        return END_OF_TIME


def deadline_after(moment: datetime, wait: timedelta, policy: RetryPolicy) -> datetime:
    """Return `moment` plus the longer of `wait` and the policy's `least_delay`."""
    if wait < policy.least_delay:
        return later(moment, policy.least_delay)
    return later(moment, wait)


def backoff(
    policy: RetryPolicy, run: RunId, node: LogicalNodeId, attempt: NodeAttemptId, failures: int
) -> timedelta:
    """Return how long to wait after this many failures in a row.

    The wait doubles from `initial_delay` up to `max_delay`, and is then shortened by jitter.
    """
    initial = policy.initial_delay // _MICROSECOND
    cap = policy.max_delay // _MICROSECOND
    whole = min(cap, initial << min(max(failures - 1, 0), _DOUBLINGS_MAX))
    shortened = whole - int(
        whole * policy.jitter * hash_to_fraction(f"{policy.seed}/{run}/{node}/{attempt}/{failures}")
    )
    return max(policy.least_delay, timedelta(microseconds=shortened))


def jitter_for_wait(
    policy: RetryPolicy,
    run: RunId,
    node: LogicalNodeId,
    attempt: NodeAttemptId,
    failures: int,
    span: timedelta,
) -> timedelta:
    """Return the jitter for a wait of length `span`: between zero and `span * policy.jitter`.

    The value looks random, but depends only on the arguments, so that a run can be replayed.
    """
    share = hash_to_fraction(f"{policy.seed}/{run}/{node}/{attempt}/{failures}")
    return timedelta(microseconds=int((span // _MICROSECOND) * policy.jitter * share))


def hash_to_fraction(key: str) -> float:
    """Return a number from 0 to below 1 that depends only on the key."""
    digest = blake2b(key.encode("utf-8", "surrogatepass"), digest_size=7).digest()
    return int.from_bytes(digest, "big") / 2**56

"""Rewords the internal reasons for failures and waits in terms that users know."""

from datetime import datetime
from functools import lru_cache

from cluster_reconciler.actors.reports.event_kinds import EventKind, News
from cluster_reconciler.actors.system.describe import OPERATIONS, STAGES
from cluster_reconciler.messages.uncoded import is_end_of_command, split_reason, step_of, translator

in_known_words = lru_cache(maxsize=1024)(translator(STAGES, OPERATIONS))
"""Replaces internal names of stages and operations in a text by plain words.  It is cached, because
failures and waits repeat.
"""


def cause_of(reason: str) -> str:
    """Return the readable cause in a failure reason, without the command and its output."""
    return cause_and_details(reason)[0]


def cause_and_details(reason: str) -> tuple[str, str]:
    """Split a failure reason into its readable cause, and the command with its output."""
    cause, details = split_reason(reason)
    return in_known_words(cause), details


def failure_news(reason: str, restart_at: datetime | None, at: datetime, restarts: int) -> News:
    """Return the event for a failed attempt or command.

    `restart_at` is None after the last try.
    """
    cause, details = cause_and_details(reason)
    if not is_end_of_command(cause):
        cause = f"failed: {cause}"
    after = "" if restart_at is None else f" (restart {restarts + 1} in {span(restart_at, at)})"
    kind = EventKind.FAILED
    return News(kind, cause + after + details, step_of(kind, cause), cause, details)


def retry_news(reason: str, due: datetime | None, at: datetime) -> News:
    """Return the event for a failed operation that is retried at `due`."""
    cause, details = cause_and_details(reason)
    after = "" if due is None else f", next try in {span(due, at)}"
    kind = EventKind.RETRY
    return News(kind, cause + after + details, step_of(kind, cause), cause, details)


def span(due: datetime, at: datetime) -> str:
    """Format the time from `at` until `due` in seconds, such as "2.5 s"."""
    seconds = (due - at).total_seconds()
    return f"{seconds:.2g} s" if seconds < 10 else f"{seconds:.0f} s"

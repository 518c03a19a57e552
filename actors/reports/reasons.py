"""Turns the reason for a failure into its short cause, and into an event."""

from datetime import datetime

from cluster_reconciler.actors.reports.event_kinds import EventDraft, EventKind
from cluster_reconciler.messages.uncoded import (
    event_code_from_text,
    is_end_of_command,
    split_reason,
)


def short_failure_cause(reason: str) -> str:
    """Shorten the failure message `reason` to its cause.

    A full message may also quote the command that failed and its output.  Those parts are dropped.
    """
    return split_reason(reason).cause


def with_lease_id(cause: str, lease_id: str | None) -> str:
    """Add a machine's id to the cause of its failure, so that the user can ask the provider."""
    if lease_id is None or lease_id in cause:
        return cause
    return f"{cause}; its id at the provider: {lease_id}"


def failure_event(
    reason: str, restart_at: datetime | None, at: datetime, restarts: int
) -> EventDraft:
    """Return the event which reports that a node failed for `reason` at the time `at`.

    `restarts` is the number of restarts so far.  `restart_at` is the time of the next restart, or
    None if there will be none.
    """
    cause, details = split_reason(reason)
    if not is_end_of_command(cause):
        cause = f"failed: {cause}"
    after = (
        "" if restart_at is None else f" (restart {restarts + 1} in {format_delay(restart_at, at)})"
    )
    kind = EventKind.FAILED
    return EventDraft(
        kind, cause + after + details, event_code_from_text(kind, cause), cause, details
    )


def retry_event(reason: str, due: datetime | None, at: datetime) -> EventDraft:
    """Return the event which reports that an operation failed for `reason` and will be retried.

    `at` is the time of the event.  `due` is the time of the retry, if known.
    """
    cause, details = split_reason(reason)
    after = "" if due is None else f", next try in {format_delay(due, at)}"
    kind = EventKind.RETRY
    return EventDraft(
        kind, cause + after + details, event_code_from_text(kind, cause), cause, details
    )


def format_delay(due: datetime, at: datetime) -> str:
    """Format the time from `at` until `due` in seconds, such as "2.5 s"."""
    seconds = (due - at).total_seconds()
    return f"{seconds:.2g} s" if seconds < 10 else f"{seconds:.0f} s"

"""Condenses the events of jobs for a terminal, where repeats of an error would hide the rest."""

import re
from collections.abc import Callable
from datetime import datetime, timedelta

from cluster_reconciler.actors.interfaces.cli.repeated_causes import REMEMBERED_MAX
from cluster_reconciler.actors.runs.control.api.causes import cause_key, split_at_exit_message
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.messages.addresses import group_of
lazy from cluster_reconciler.actors.reports.events import ClusterEvent
lazy from cluster_reconciler.actors.runs.control.api.reports import RunEvent

REPEAT_ERROR_AFTER = timedelta(minutes=10)
"""An error that has not occurred for this long is printed again."""


class JobEventCondenser:
    """Shortens the printed events of jobs by dropping repeated errors.

    Each job that fails for good still gets a line.  This class is not thread-safe.
    """

    def __init__(self, is_job: Callable[[str], bool]) -> None:
        """`is_job` is called with the name of a group.  The events of services stay as they are."""
        self._is_job = is_job
        self._last_seen: dict[str, datetime] = {}
        self._last_printed = ""

    def condense(self, event: ClusterEvent | RunEvent, kind: str, line: str) -> str | None:
        """Return what to print in place of the event's `line`, or None to omit the event."""
        if event.node is None or not self._is_job(group_of(event.node)):
            return line
        if kind == "ready":
            return None
        if kind == "fetched" and not is_controller():
            return re.sub(r"(?<= )/[^;]*", lambda path: relative_if_under_cwd(path[0]), line)
        if kind not in {"failed", "given_up"}:
            return line
        head, cause = split_at_exit_message(line)
        error = cause_key(cause, event.node)
        is_repeat = bool(cause) and self._record_error_and_check_repeat(error, event.at)
        if is_repeat and kind == "failed":
            return None
        if cause and kind == "given_up" and error == self._last_printed:
            return f"{head}see above"
        self._last_printed = error
        return line

    def _record_error_and_check_repeat(self, error: str, at: datetime) -> bool:
        """Remember the error, and return whether it has occurred recently."""
        before = self._last_seen.get(error)
        if len(self._last_seen) >= REMEMBERED_MAX:
            self._last_seen.clear()
        self._last_seen[error] = at
        return before is not None and at - before < REPEAT_ERROR_AFTER

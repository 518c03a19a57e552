"""Follows the nodes that `apply` has started until they have run for their `min_healthy_time`."""

from collections.abc import Callable, Sequence
from datetime import datetime

from cluster_reconciler.actors.control.api.reports import RunEvent, RunStatus
from cluster_reconciler.executors.text import some


class Trials:
    """Notices a service node that fails between becoming ready and its `min_healthy_time`."""

    def __init__(self, progress: Callable[[RunEvent], None]) -> None:
        self._progress = progress
        self._nodes: set[str] = set()
        """The nodes that were on trial at the last poll, or have become ready since."""
        self._first_poll: datetime | None = None
        self._is_announced = False

    def why_failed(self, status: RunStatus, events: Sequence[RunEvent]) -> str | None:
        """Take a poll's status and the events read after it, and describe a failed trial if any."""
        self._first_poll = self._first_poll or status.at
        services = {g.group for g in status.groups if not (g.is_job or g.together)}
        followed = {node.node for node in status.nodes if node.group in services}
        ready_later = set()
        for event in events:
            # Earlier events may be about the version that the change has replaced.
            if event.node is None or event.node not in followed or event.at < self._first_poll:
                continue
            if event.kind == "ready":
                self._nodes.add(event.node)
                if event.at > status.at:
                    ready_later.add(event.node)
            elif event.kind == "failed" and event.node in self._nodes:
                return (
                    f"{event.node} failed within its min_healthy_time: {event.cause}\n"
                    "the change stays applied; correct the cause or undo the change"
                )
        self._nodes = {*status.on_trial, *ready_later}
        return None

    def go_on(self, status: RunStatus) -> bool:
        """Return whether any node is still on trial, and tell the user the first time."""
        if status.on_trial and not self._is_announced:
            self._is_announced = True
            self._progress(RunEvent(status.at, "progress", None, None, waiting_text(status)))
        return bool(status.on_trial)


def waiting_text(status: RunStatus) -> str:
    """Return why a wait goes on although all nodes run."""
    return f"waiting for the min_healthy_time of {some(status.on_trial)}"

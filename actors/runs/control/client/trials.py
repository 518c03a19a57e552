"""Follows the nodes that `apply` has started until their trials are over."""

from collections.abc import Callable, Sequence
from datetime import datetime

from cluster_reconciler.actors.runs.control.api.reports import RunEvent, RunStatus
from cluster_reconciler.executors.support.text import join_first_few


class TrialWatcher:
    """Notices when a service's new node fails during its trial."""

    def __init__(self, progress: Callable[[RunEvent], None]) -> None:
        self._progress = progress
        self._nodes: set[str] = set()
        """The nodes that were on trial at the last poll, or have become ready since."""
        self._changed_at: datetime | None = None
        """When the run accepted the change, or else the time of the first poll."""
        self._is_announced = False

    def why_new_node_failed(self, status: RunStatus, events: Sequence[RunEvent]) -> str | None:
        """Return a message if `events` show that a new node has failed during its trial."""
        if self._changed_at is None:
            accepted = (event.at for event in events if event.kind == "generation")
            self._changed_at = min((status.at, *accepted))
        services = {g.group for g in status.groups if not (g.is_job or g.together)}
        followed = {node.node for node in status.nodes if node.group in services}
        ready_later = set()
        for event in events:
            # Skip events that are not about a service's node.  Also skip events from before the
            # change, because they are about the service's previous version.
            if event.node is None or event.node not in followed or event.at < self._changed_at:
                continue
            if event.kind == "ready":
                self._nodes.add(event.node)
                if event.at > status.at:
                    ready_later.add(event.node)
            elif event.kind == "failed" and event.node in self._nodes:
                return (
                    f"{event.node} failed during its trial: {event.cause}\n"
                    "the change stays applied; correct the cause or undo the change"
                )
        self._nodes = {*status.on_trial, *ready_later}
        return None

    def should_keep_waiting(self, status: RunStatus) -> bool:
        """Return whether a node is still on trial, and say so once."""
        if status.on_trial and not self._is_announced:
            self._is_announced = True
            self._progress(RunEvent(status.at, "progress", None, None, trial_message(status)))
        return bool(status.on_trial)


def trial_message(status: RunStatus) -> str:
    """Name the nodes that are still on trial."""
    return f"waiting for the trial of {join_first_few(status.on_trial)}"

"""Finds job successes in the events of a run that has no records, such as one of version 0.4.0."""

from collections.abc import Iterable

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import RunEvent
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.journal import EventReader
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.actors.store.rerun import EarlierJob
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.lifecycle import folder_name

_UNDOING = {EventKind.INSERTED, EventKind.RESTARTED, EventKind.REAPED, EventKind.GIVEN_UP}


class _Success(Struct):
    attempt: int
    is_fetched: bool = False
    is_destroyed: bool = False
    """Whether the job's machine was destroyed, which happens only after its result is stored."""


def logged_successes(folder: RunFolder, stored: Stored) -> tuple[dict[str, EarlierJob], bool]:
    """Return the successes that the run's events show and `stored` lacks, by node name.

    Also return whether they prove that `stored` is outdated, rather than behind by a moment.
    """
    lost = _lacking(stored, _successes(EventReader(folder.path).read()))
    status = folder.last_status()
    outputs_to = {group.group: group.outputs_to for group in status.groups}
    values = {node.node: node.values for node in status.nodes}

    def job(node: str, success: _Success) -> EarlierJob:
        root = success.is_fetched and outputs_to.get(node.rpartition("-")[0])
        outputs = f"{root}/{folder_name(node)}" if root else ""
        return EarlierJob(success.attempt, True, None, outputs, values=values.get(node, {}))

    jobs = {node: job(node, success) for node, success in lost.items()}
    return jobs, any(success.is_destroyed for success in lost.values())


def _successes(events: Iterable[RunEvent]) -> dict[str, _Success]:
    """Return the jobs that have succeeded according to the run's event log, by node name.

    A success is left out if a later event, such as a shape change or lost outputs, may have undone
    it.
    """
    successes: dict[str, _Success] = {}
    for event in events:
        if event.kind in {EventKind.GENERATION, EventKind.DROPPED}:
            successes.clear()  # The jobs may have been changed, or asked to run again.
        elif event.node is None or event.attempt is None:
            continue
        elif event.kind == EventKind.SUCCEEDED:
            successes[event.node] = _Success(event.attempt)
        elif (success := successes.get(event.node)) is None:
            continue
        elif event.kind in _UNDOING or event.step == Step.OUTPUTS_LOST:
            del successes[event.node]
        else:
            success.is_fetched |= event.kind == EventKind.FETCHED
            success.is_destroyed |= event.kind == EventKind.DESTROYED
    return successes


def _lacking(stored: Stored, successes: dict[str, _Success]) -> dict[str, _Success]:
    """Return the jobs in `successes`, taken from the event log, that the saved state does not show
    as finished.

    A job is left out if its outputs may still be waiting on its machine, so that they still get
    fetched.
    """
    known: dict[str, int] = {entry.node: entry.attempt for entry in stored.resting}
    for entry in stored.attempts:
        has_result = entry.life and entry.life.result
        known[entry.node] = entry.attempt if has_result else entry.attempt - 1
    specs = {str(node): spec for node, spec in stored.shape.expand().items()} if successes else {}
    lacking = {}
    for node, success in successes.items():
        if success.attempt <= known.get(node, 0) or node not in specs:
            continue
        lifecycle = specs[node].boot.lifecycle
        if not (lifecycle and lifecycle.is_job):
            continue
        if success.is_destroyed or success.is_fetched or not lifecycle.outputs:
            lacking[node] = success
    return lacking

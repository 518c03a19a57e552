"""Finds the successes of a run outside its state file, which may have lost them.

The records describe them best.  The events tell whether a job's machine is gone, and they stand in
for missing records, as in a run of version 0.4.0.
"""

from collections.abc import Iterable

from msgspec import Struct

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.results.logs.journal import EventReader
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume.keeping import ReuseCandidate
from cluster_reconciler.actors.runs.resume.progress import History
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.records import JobRecord

_UNDOING = {EventKind.INSERTED, EventKind.RESTARTED, EventKind.REAPED, EventKind.GIVEN_UP}


class _LoggedSuccess(Struct):
    """A job's success, as found in the run's event log."""

    attempt: int
    is_fetched: bool = False
    is_destroyed: bool = False
    """Whether the job's machine was destroyed, which happens only after its result is stored."""


def find_recorded_successes(
    folder: RunFolder, history: History, stored: Stored
) -> tuple[tuple[ReuseCandidate, ...], dict[str, int]]:
    """Find the successful jobs in the event log and the job records, to repair a state file.

    Also return, by node, the newest successful attempt that the state file must have contained.
    Other successes prove no damage, because they may date from just before a crash.
    """
    entries = *stored.attempts, *stored.resting
    newest = max((entry.attempt for entry in entries if entry.life), default=0)
    logged = _logged_successes(EventReader(folder.path).read())
    recorded = {
        job.node: job for past in history.starts for job in past.latest_job_records().values()
    }
    offers = []
    proven: dict[str, int] = {}
    for group in stored.shape.groups:
        lifecycle = group.boot.lifecycle
        if not (lifecycle and lifecycle.is_job):
            continue
        for node, values in stored.shape.tasks_of(group).items():
            success = logged.get(node)
            if success and success.is_destroyed:
                proven[node] = success.attempt
            # Restore the success only if no outputs remain to be downloaded.  Otherwise, leave the
            # job to the new reconciler, which fetches them.
            if success and (success.is_destroyed or success.is_fetched or not lifecycle.outputs):
                assumed = JobRecord(
                    id="",
                    group=group.group_id,
                    node=node,
                    values=values,
                    attempt=success.attempt,
                    outcome="succeeded",
                    outputs=output_folder_name(node) if success.is_fetched else "",
                )
                offers.append(ReuseCandidate(assumed, lifecycle.outputs_to))
            job = recorded.get(node)
            if job and job.outcome == "succeeded":
                offers.append(ReuseCandidate(job, history.found.outputs_root_of(job)))
                # If this success is newer than every attempt in the state file, that file is
                # outdated.  An older success proves nothing, because it might have been removed
                # from the file on purpose.
                if job.attempt > newest:
                    proven[node] = job.attempt
    return tuple(offers), proven


def _logged_successes(events: Iterable[RunEvent]) -> dict[str, _LoggedSuccess]:
    """Return the jobs that have succeeded according to the run's event log, by node name.

    A success is left out if a later event, such as a shape change or lost outputs, may have undone
    it.
    """
    successes: dict[str, _LoggedSuccess] = {}
    for event in events:
        if event.kind in {EventKind.GENERATION, EventKind.DROPPED}:
            # Forget the successes so far.  A new shape might have changed any job, and dropped
            # events might have included a restart.
            successes.clear()
        elif event.node is None or event.attempt is None:
            continue
        elif event.kind == EventKind.SUCCEEDED:
            successes[event.node] = _LoggedSuccess(event.attempt)
        elif (success := successes.get(event.node)) is None:
            continue
        elif event.kind in _UNDOING or event.step == Step.OUTPUTS_LOST:
            del successes[event.node]
        else:
            success.is_fetched |= event.kind == EventKind.FETCHED
            success.is_destroyed |= event.kind == EventKind.DESTROYED
    return successes

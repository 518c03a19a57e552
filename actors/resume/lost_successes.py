"""Finds the job successes that a run's state file has lost.

The records describe them best.  The events tell whether a job's machine is gone, and they stand in
for missing records, as in a run of version 0.4.0.
"""

from collections.abc import Iterable

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import RunEvent
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.journal import EventReader
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.resume.carry_over import command_digests, success_of
from cluster_reconciler.actors.resume.progress import History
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


def lost_successes(
    folder: RunFolder, history: History | None, stored: Stored
) -> tuple[dict[str, EarlierJob], bool]:
    """Find successful jobs that the saved state `stored` lacks, in the run's records and event log.

    Return those jobs by node name, and whether `stored` is certainly an old version.  Even an
    intact state can lack a success from just before a crash.
    """
    known = {str(entry.node): int(entry.attempt) for entry in stored.resting}
    for entry in stored.attempts:
        known[entry.node] = entry.attempt - (not (entry.life and entry.life.result))
    entries = *stored.attempts, *stored.resting
    newest = max((entry.attempt for entry in entries if entry.life), default=0)
    logged, digests = _successes(EventReader(folder.path).read()), command_digests(stored.shape)
    starts = history.starts if history else ()
    recorded = {job.node: job for past in starts for job in past.latest().values()}
    lost, is_outdated = {}, False
    for group in stored.shape.groups:
        if not (lifecycle := group.boot.lifecycle) or not lifecycle.is_job:
            continue
        for node, values in stored.shape.tasks_of(group).items():
            success, job, last = logged.get(node), recorded.get(node), known.get(node, 0)
            if success and success.attempt > last:
                is_outdated |= success.is_destroyed
                # Outputs that may still wait on the machine are left for the takeover to fetch.
                if success.is_destroyed or success.is_fetched or not lifecycle.outputs:
                    outputs = f"{lifecycle.outputs_to}/{folder_name(node)}" * success.is_fetched
                    lost[str(node)] = EarlierJob(
                        success.attempt, True, None, outputs, values=values
                    )
            if history and job and job.outcome == "succeeded" and job.attempt > last:
                # An intact store may have dropped an older success on purpose.
                is_outdated |= job.attempt > newest
                lost[node] = success_of(job, history.found.home_of(job), digests)
    return lost, is_outdated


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

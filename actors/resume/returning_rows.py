"""Gives the rows that an edit adds to a `matrix` the results that earlier starts have for them.

The run first takes such a result in as that of a removed row.  The edit then brings the row back in
the usual way, which also repeats the later steps.  The results of a new group enter with the edit.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.driver.interfaces import KeepResults
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.records.writer import RecordFile, noted_start
from cluster_reconciler.actors.resume.carry_over import (
    command_digests,
    kept_as,
    success_of,
    write_store,
)
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    history_of,
    progress_of,
    project_folder,
)
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.rerun import EarlierJob, continued, with_successes
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.matrix import Rows
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, CommandChanged, Stale


class Returning(Struct, frozen=True):
    """The earlier successes of the rows that an edited shape file adds to a run."""

    loaded: LoadedShape
    folder: RunFolder
    history: History
    rows: dict[NodeGroupId, Rows]
    """The run's numbered rows, extended by those of `jobs`."""
    jobs: dict[str, JobRecord]
    """The successes, by the names that their nodes get in this run."""

    def __str__(self) -> str:
        return f"earlier results are kept for {counted(len(self.jobs), 'added task')}"

    def hand_to(self, cluster: RunningCluster) -> None:
        """Give the successes to a run that is up, ahead of the edit.  Raises RequestRefused."""
        records, jobs = self.placed(first_attempt=1)  # The driver assigns the attempts.
        stored = continued(self.loaded.shape.with_rows(self.rows), jobs, datetime.now(UTC))
        ended = tuple(
            (stored.spec_of(job), job.life, job.cost) for job in stored.resting if job.life
        )
        cluster.internals.recorder.expected.update({job.node: job for job in records})
        cluster.internals.ask(KeepResults(self.rows, ended))

    def placed(self, first_attempt: int) -> tuple[list[JobRecord], dict[str, EarlierJob]]:
        """Put the jobs' outputs and logs in place, and return their records and stored forms."""
        shape, files = self.loaded.shape, KeptFiles(self.loaded, self.history.found)
        homes = homes_of(shape, project_folder(self.loaded))
        digests = command_digests(shape, self.loaded)
        records = [
            replace(
                kept_as(files, self.history.found, job, node, homes[job.group]), attempt=attempt
            )
            for attempt, (node, job) in enumerate(self.jobs.items(), first_attempt)
        ]
        files.copy_logs(records, self.folder)
        return records, {job.node: success_of(job, homes[job.group], digests) for job in records}


def returning_to(
    running: ClusterShape,
    loaded: LoadedShape,
    folder: RunFolder,
    mode: Mode = Mode.PLAIN,
    *,
    takes_over: bool = False,
) -> Returning | None:
    """Return the successes that `loaded` brings back to the run in `folder`, or None.

    In the plain `mode`, these are the ones that `--resume` would keep, except that an edited
    command repeats a success, as it does for the run's own rows.
    """
    without_matrix = running.group_ids() - running.rows.keys()
    added = {task for task in _rows_in(loaded.shape) if task[0] not in without_matrix}
    # The run itself knows what has become of every row that it has numbered.
    added -= {task_key(name, "", row) for name, rows in running.rows.items() for row in rows}
    if not added:
        return None
    history = history_of(loaded)
    added &= {task for start in history.starts for task in start.latest()}
    if not added:
        return None
    progress = progress_of(loaded, history=history)
    progress, kept = progress.of_takeover() if takes_over else progress, []
    for task in sorted(added.difference(progress.to_run(mode))):
        verdict = progress.assessment.verdicts[task]
        if isinstance(verdict, Cancelled):
            continue  # Removing its whole group has undone that.
        if mode.resumes or not (isinstance(verdict, Stale) and CommandChanged() in verdict.reasons):
            kept.append(progress.records[task])
    return Returning(loaded, folder, history, *_numbered(kept, running, history)) if kept else None


def return_to_store(
    folder: RunFolder, loaded: LoadedShape, mode: Mode, inform: Inform
) -> ClusterShape:
    """Add the successes of returning rows to a run that is about to be taken over with `loaded`.

    Return the shape to start with, which has those rows' numbers.  Raises RequestRefused.
    """
    stored, start = stored_in(folder) if loaded.shape.rows else None, noted_start(folder.store)
    if stored is None or start is None or stored.draining:
        return loaded.shape
    mode = Mode.PLAIN if mode is Mode.FAILED else mode  # That mode takes over as a plain `up` does.
    returning = returning_to(stored.shape, loaded, folder, mode, takes_over=True)
    if returning is None:
        return loaded.shape
    records, jobs = returning.placed(stored.next_attempt)
    shape = loaded.shape.with_rows(returning.rows)
    stored = replace(stored, shape=replace(stored.shape, rows=returning.rows))
    write_store(folder, with_successes(stored, shape, jobs, datetime.now(UTC)))
    homes = homes_of(shape, project_folder(loaded))
    for home in {homes[job.group] for job in records}:
        file = RecordFile(home, start.id)
        file.add(start)
        for job in (job for job in records if homes[job.group] == home):
            file.add(job)
        with suppress(OSError):  # The reconciler rebuilds missing records, and reports the disk.
            file.sync()
    inform(str(returning))
    return shape


def _rows_in(shape: ClusterShape) -> Iterator[TaskKey]:
    jobs = (group for group in shape.groups if group.boot.lifecycle and group.boot.lifecycle.is_job)
    return (task_key(group.group_id, "", row) for group in jobs for row in group.matrix)


def _numbered(
    jobs: list[JobRecord], running: ClusterShape, history: History
) -> tuple[dict[NodeGroupId, Rows], dict[str, JobRecord]]:
    """Choose node names for returning `jobs`.  Return each group's rows, and the jobs by name.

    A job keeps its old name, such as `train-3`, if that is free.  Otherwise it gets a number that
    no earlier run has used, so that its outputs folder is free too.
    """
    numbered, named = dict(running.rows), {}
    for name in {NodeGroupId(job.group) for job in jobs}:
        pasts = (g.rows for start in history.starts for g in start.record.groups if g.name == name)
        rows = [*running.rows.get(name, ())]
        # A start no longer describes a group that was removed from it, but still has its jobs.
        nodes = (job.node for start in history.starts for job in start.jobs.values())
        numbers = map(re.compile(rf"{re.escape(name)}-(\d{{1,5}})").fullmatch, nodes)
        used = [*map(len, pasts), *(int(found[1]) + 1 for found in numbers if found)]
        rows += [{}] * (max(used, default=0) - len(rows))
        free = {f"{name}-{number}": number for number, row in enumerate(rows) if not row}
        for job in (job for job in jobs if job.group == name):
            number = free.pop(job.node, len(rows))
            rows[number : number + 1] = [job.values]
            named[f"{name}-{number}"] = job
        numbered[name] = tuple(rows)
    return numbered, named

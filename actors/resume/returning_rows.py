"""Gives the rows that an edit adds to a `matrix` the results that earlier starts have for them.

The run first takes such a result in as that of a removed row.  The edit then brings the row back in
the usual way, which also repeats the later steps.  The results of a new group enter with the edit.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.driver.interfaces import KeepResults
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.gathering import command_digests, settled_offer
from cluster_reconciler.actors.resume.keeping import (
    EarlierWork,
    Keeping,
    OfferedJob,
    StoreTrust,
    empty_store,
    keep,
)
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.resume.progress import (
    History,
    history_of,
    progress_of,
    project_folder,
)
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.shapes.former_settings import continuing
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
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
        return advice.returning_line(len(self.jobs))

    def offers(self, first_attempt: int) -> tuple[OfferedJob, ...]:
        """Return the successes as offers to the run, with attempt numbers that it has not used."""
        homes = homes_of(self.loaded.shape, project_folder(self.loaded))
        offers = []
        for attempt, (node, job) in enumerate(self.jobs.items(), first_attempt):
            offer = settled_offer(job, node, homes[job.group], self.history.found)
            offers.append(replace(offer, job=replace(offer.job, attempt=attempt)))
        return tuple(offers)

    def place(self, keeping: Keeping) -> list[JobRecord]:
        """Put the outputs and logs of the kept successes in place, and return their records.

        Raises RequestRefused.
        """
        offers = [offer for offer in keeping.kept.values() if offer.source]
        files = KeptFiles(self.loaded, self.history.found)
        files.place(offers)
        records = [offer.job for offer in offers]
        files.copy_logs(records, self.folder)
        return records

    def hand_to(self, cluster: RunningCluster) -> None:
        """Give the successes to a run that is up, ahead of the edit.  Raises RequestRefused."""
        shape = continuing(cluster.shape, self.loaded).with_rows(self.rows)
        offers = self.offers(first_attempt=1)  # The driver assigns the attempts.
        digests = command_digests(shape, self.loaded)
        facts = EarlierWork(empty_store(shape), StoreTrust.NEW, shape, offers, digests)
        keeping = keep(facts, datetime.now(UTC))
        records = self.place(keeping)
        stored = keeping.stored
        ended = tuple(
            (stored.spec_of(job), job.life, job.cost) for job in stored.resting if job.life
        )
        cluster.internals.recorder.expected.update({job.node: job for job in records})
        cluster.internals.ask(KeepResults(self.rows, ended))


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
    if takes_over:
        progress = progress.of_takeover()
    kept = []
    for task in sorted(added.difference(progress.to_run(mode))):
        verdict = progress.assessment.verdicts[task]
        if isinstance(verdict, Cancelled):
            continue  # Removing its whole group has undone that.
        reasons = verdict.reasons if isinstance(verdict, Stale) else ()
        if mode.resumes or not any(isinstance(reason, CommandChanged) for reason in reasons):
            kept.append(progress.records[task])
    if not kept:
        return None
    return Returning(loaded, folder, history, *_numbered(kept, running, history))


def _rows_in(shape: ClusterShape) -> Iterator[TaskKey]:
    jobs = shape.job_groups()
    return (task_key(group.group_id, "", row) for group in jobs for row in group.matrix)


def _numbered(
    jobs: list[JobRecord], running: ClusterShape, history: History
) -> tuple[dict[NodeGroupId, Rows], dict[str, JobRecord]]:
    """Choose node names for returning `jobs`.  Return each group's rows, and the jobs by name.

    A job keeps its old name, such as `train-3`, if that is free.  Otherwise it gets a number that
    no earlier run has used, so that its outputs folder is free too.
    """
    numbered = dict(running.rows)
    named = {}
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

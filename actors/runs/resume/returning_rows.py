"""Gives the rows that an edit adds to a `matrix` the results that earlier starts have for them.

The run first takes such a result in as that of a removed row.  The edit then brings the row back in
the usual way, which also repeats the later steps.  The results of a new group enter with the edit.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import KeepResults
from cluster_reconciler.actors.results.records.homes import record_folders_of_shape
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume import advice
from cluster_reconciler.actors.runs.resume.gathering import (
    record_to_state_command_hashes,
    reuse_candidate_for_ended_job,
)
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    KeptWork,
    ReuseCandidate,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
    empty_stored_state,
)
from cluster_reconciler.actors.runs.resume.kept_files import ReusedFilesInstaller
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    assess_progress,
    project_folder,
    read_job_history,
)
from cluster_reconciler.actors.runs.shape_files.former_settings import replacement_shape
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.matrix import Rows
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, CommandChanged, Stale


class ReusableRowResults(Struct, frozen=True):
    """The earlier successes of the rows that an edited shape file adds to a run."""

    loaded: LoadedShape
    folder: RunFolder
    history: History
    rows: dict[NodeGroupId, Rows]
    """The run's numbered rows, extended by those of `jobs`."""
    jobs: dict[str, JobRecord]
    """The successes, by the names that their nodes get in this run."""

    def __str__(self) -> str:
        return advice.kept_added_tasks_text(len(self.jobs))

    def reuse_candidates(self, first_attempt: int) -> tuple[ReuseCandidate, ...]:
        """Return the earlier successes as candidates for reuse, with unused attempt numbers."""
        homes = record_folders_of_shape(self.loaded.shape, project_folder(self.loaded))
        offers = []
        for attempt, (node, job) in enumerate(self.jobs.items(), first_attempt):
            offer = reuse_candidate_for_ended_job(job, node, homes[job.group], self.history.found)
            offers.append(replace(offer, job=replace(offer.job, attempt=attempt)))
        return tuple(offers)

    def install_outputs_and_logs(self, keeping: KeptWork) -> list[JobRecord]:
        """Copy the reused jobs' outputs and logs to this run's folders, and return their records.

        Raises RequestRefused.
        """
        offers = [offer for offer in keeping.kept.values() if offer.source]
        files = ReusedFilesInstaller(self.loaded, self.history.found)
        files.install_job_files(offers)
        records = [offer.job for offer in offers]
        files.copy_logs(records, self.folder)
        return records

    def send_to_cluster(self, cluster: RunningCluster) -> None:
        """Send these earlier results to the running cluster, before the edited shape is applied.

        Raises RequestRefused.
        """
        shape = replacement_shape(cluster.shape, self.loaded).with_rows(self.rows)
        # These attempt numbers are placeholders, because the driver assigns the real ones.
        offers = self.reuse_candidates(first_attempt=1)
        digests = record_to_state_command_hashes(shape, self.loaded)
        facts = EarlierWork(
            empty_stored_state(shape), StateFileCompleteness.NEW, shape, offers, digests
        )
        keeping = decide_which_jobs_to_reuse(facts, datetime.now(UTC))
        records = self.install_outputs_and_logs(keeping)
        stored = keeping.stored
        ended = tuple(
            (stored.spec_of(job), job.life, job.cost) for job in stored.resting if job.life
        )
        cluster.internals.recorder.expected.update({job.node: job for job in records})
        cluster.internals.ask(KeepResults(self.rows, ended))


def find_reusable_row_results(
    running: ClusterShape,
    loaded: LoadedShape,
    folder: RunFolder,
    mode: Mode = Mode.PLAIN,
    *,
    takes_over: bool = False,
) -> ReusableRowResults | None:
    """Find earlier results for the matrix rows that `loaded` adds to the run, or return None.

    In the plain `mode`, these are the ones that `--resume` would keep, except that an edited
    command repeats a success, as it does for the run's own rows.
    """
    without_matrix = running.group_ids() - running.rows.keys()
    added = {task for task in _matrix_tasks(loaded.shape) if task[0] not in without_matrix}
    # Skip the rows that the run already knows.  Their results are in the run's own state.
    added -= {task_key(name, "", row) for name, rows in running.rows.items() for row in rows}
    if not added:
        return None
    history = read_job_history(loaded)
    added &= {task for start in history.starts for task in start.latest_job_records()}
    if not added:
        return None
    progress = assess_progress(loaded, history=history)
    if takes_over:
        progress = progress.for_takeover()
    kept = []
    for task in sorted(added.difference(progress.tasks_to_run(mode))):
        verdict = progress.assessment.verdicts[task]
        if isinstance(verdict, Cancelled):
            # Let the task run.  After cancelling it, the user removed its group and added the group
            # again, which resets cancellations.
            continue
        reasons = verdict.reasons if isinstance(verdict, Stale) else ()
        if mode.resumes or not any(isinstance(reason, CommandChanged) for reason in reasons):
            kept.append(progress.records[task])
    if not kept:
        return None
    return ReusableRowResults(loaded, folder, history, *_assign_node_names(kept, running, history))


def _matrix_tasks(shape: ClusterShape) -> Iterator[TaskKey]:
    """Iterate over the keys, made of group and matrix row, of all sweep tasks in the shape."""
    jobs = shape.job_groups()
    return (task_key(group.group_id, "", row) for group in jobs for row in group.matrix)


def _assign_node_names(
    jobs: list[JobRecord], running: ClusterShape, history: History
) -> tuple[dict[NodeGroupId, Rows], dict[str, JobRecord]]:
    """Choose node names for earlier `jobs` whose matrix rows an edit adds to the run again.

    Return each group's rows, and the jobs by name.  A job keeps its old name, such as `train-3`, if
    that is free.  Otherwise it gets a number that no earlier run has used, so that its outputs
    folder is free too.
    """
    numbered = dict(running.rows)
    named = {}
    for name in {NodeGroupId(job.group) for job in jobs}:
        pasts = (g.rows for start in history.starts for g in start.record.groups if g.name == name)
        rows = [*running.rows.get(name, ())]
        # A run's record has no rows for a group that was removed, but still has its jobs.  So also
        # read the used row numbers from the jobs' names, such as 7 from `trial-7`.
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

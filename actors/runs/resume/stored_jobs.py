"""Writes the results that a start keeps to its state file, and puts their files in place.

Call `save_reused_results_to_state` with the run's folder locked, before the cluster reads the
store.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.homes import record_folders_of_shape
from cluster_reconciler.actors.results.records.writer import RecordFile, read_start_record
from cluster_reconciler.actors.runs.control.api.wording import Wording
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume import advice, gathering
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
)
from cluster_reconciler.actors.runs.resume.kept_files import ReusedFilesInstaller
from cluster_reconciler.actors.runs.resume.progress import Inform, ResumeProgress, project_folder
from cluster_reconciler.actors.runs.resume.refusals import refuse_if_inputs_are_deleted
from cluster_reconciler.actors.runs.resume.returning_rows import find_reusable_row_results
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state, write_run_state_file
from cluster_reconciler.actors.runs.shape_files.former_settings import replacement_shape
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.monitors.images import GroupOnProvider, replace_pinned_image
from cluster_reconciler.decider.lives.overtaken import without_pruning
from cluster_reconciler.executors.images import ImageId
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import is_stale


def save_reused_results_to_state(
    folder: RunFolder,
    start: LoadedShape,
    mode: Mode,
    progress: ResumeProgress | None,
    inform: Inform,
    wording: Wording,
    *,
    rerun: Sequence[str] = (),
) -> ClusterShape:
    """Write the earlier results that this `up` reuses to its state file; return the shape to run.

    Pass `progress` if a new run begins from the records, and None for a takeover.  The words in
    `rerun` select jobs that run from scratch in any case.  Raises RequestRefused.
    """
    if not (mode.resumes and progress):
        return _prepare_takeover(folder, start, mode, rerun, inform, wording)
    history = progress.history
    if not history.starts:
        for line in advice.shared_folder_warnings(history, start.shape):
            inform(line)
        if rerun:
            inform(advice.no_earlier_results_text(mode, wording))
        return start.shape
    progress = progress.with_rerun(rerun)
    if mode is Mode.FAILED:
        refuse_if_inputs_are_deleted(progress, progress.tasks_to_run(mode), wording)
    facts = gathering.earlier_work_for_new_run(start, progress, mode, folder, inform)
    files = ReusedFilesInstaller(start, history.found)
    keeping = decide_which_jobs_to_reuse(facts, datetime.now(UTC))
    if stuck := files.install_job_files(keeping.kept.values()):
        keeping = decide_which_jobs_to_reuse(
            replace(facts, offers=(*facts.offers, *stuck)), datetime.now(UTC)
        )
    restored = set(progress.tasks_with_restored_success(mode))
    files.restore_moved_outputs(
        offer for offer in keeping.kept.values() if offer.job.task in restored
    )

    # For an unfinished job, save the full record from `progress`.  The copy in `offer.job` omits
    # any folders of saved files that are unusable right now.
    records = {
        offer.job.task: offer.job
        if offer.job.is_succeeded_or_cancelled
        else progress.records[offer.job.task]
        for offer in keeping.kept.values()
    }
    write_run_state_file(
        folder, keeping.stored, [*records.values(), *gathering.rerun_request_records(progress)]
    )
    nodes = gathering.node_names_by_task(facts.shape)
    logged = (history.starts[-1].latest_job_records() | records).values()
    files.copy_logs((job for job in logged if nodes.get(job.task) == job.node), folder)
    for line in advice.resumed_run_messages(progress, keeping, mode, wording):
        inform(line)
    return facts.shape


def _prepare_takeover(
    folder: RunFolder,
    loaded: LoadedShape,
    mode: Mode,
    rerun: Sequence[str],
    inform: Inform,
    wording: Wording,
) -> ClusterShape:
    """Prepare the state file of a run whose reconciler has died, and return the shape to run."""
    stored = read_stored_state(folder)
    if stored is None or stored.draining:
        return loaded.shape
    loaded = replace(loaded, shape=replacement_shape(stored.shape, loaded))
    if mode is Mode.FAILED:
        mode = Mode.PLAIN
    start = read_start_record(folder.store)
    returning = start and find_reusable_row_results(
        stored.shape, loaded, folder, mode, takes_over=True
    )
    if not (returning or mode.resumes):
        return loaded.shape

    offers = returning.reuse_candidates(stored.next_attempt) if returning else ()
    if returning:
        loaded = replace(loaded, shape=loaded.shape.with_rows(returning.rows))
        stored = replace(stored, shape=replace(stored.shape, rows=returning.rows))
    shape = gathering.with_rows_from_state_file(loaded.shape, stored)
    digests = gathering.record_to_state_command_hashes(shape, loaded)
    facts = EarlierWork(stored, StateFileCompleteness.INTACT, shape, offers, digests, mode)
    progress = None
    if start and mode.resumes:
        progress = gathering.assess_jobs_at_takeover(loaded, facts, start.id, inform)
    if rerun and not progress:
        raise RequestRefused(advice.no_records_text(mode, wording))
    if progress:
        progress = progress.with_rerun(rerun)
        facts = gathering.with_takeover_jobs(facts, progress)
        if mode is Mode.STALE:
            _update_pinned_images(folder, progress)

    keeping = decide_which_jobs_to_reuse(facts, datetime.now(UTC))
    records = returning.install_outputs_and_logs(keeping) if returning else []
    write_run_state_file(folder, keeping.stored)
    if start and progress and rerun:
        withdrawn = [*gathering.rerun_records_at_takeover(progress)]
        _append_job_records(
            withdrawn, start, record_folders_of_shape(shape, project_folder(loaded))
        )
    if start and records:
        _append_job_records(records, start, record_folders_of_shape(shape, project_folder(loaded)))
        inform(advice.kept_added_tasks_text(len(records)))
    for line in advice.takeover_messages(progress, stored, mode, wording):
        inform(line)
    return without_pruning(loaded.shape, facts.afresh)


def _update_pinned_images(folder: RunFolder, progress: ResumeProgress) -> None:
    """Pin each group with stale jobs to the Docker image that its tag points to now."""
    assessment = progress.assessment
    stale = {task[0] for task, verdict in assessment.verdicts.items() if is_stale(verdict)}
    for group in progress.shape.on_each_provider():
        if group.group_id in stale:
            tag = assessment.groups[group.group_id].tags.get(group.provider)
            if tag and tag.image_id:
                at = GroupOnProvider(group.group_id, group.provider)
                replace_pinned_image(folder.store, at, ImageId(tag.image_id))


def _append_job_records(
    records: list[JobRecord], start: StartRecord, homes: dict[str, str]
) -> None:
    """Append job records to the record files of the `up` command that `start` describes."""
    for home in {homes[job.group] for job in records}:
        file = RecordFile(home, start.id)
        file.add(start)
        for job in records:
            if homes[job.group] == home:
                file.add(job)
        # Ignore a failed write.  The reconciler later rebuilds the missing records and reports the
        # disk error.
        with suppress(OSError):
            file.sync()

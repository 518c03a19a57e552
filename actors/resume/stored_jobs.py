"""Writes the results that a start keeps to its state file, and puts their files in place.

Call `with_earlier_work` with the run's folder locked, before the cluster reads the store.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.records.format import StartRecord
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.records.writer import RecordFile, noted_start
from cluster_reconciler.actors.resume import advice, gathering
from cluster_reconciler.actors.resume.keeping import EarlierWork, StoreTrust, keep
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.resume.progress import Inform, Progress, project_folder
from cluster_reconciler.actors.resume.refusals import refuse_without_inputs
from cluster_reconciler.actors.resume.returning_rows import returning_to
from cluster_reconciler.actors.resume.state_file import stored_in, write_store
from cluster_reconciler.actors.runtime.monitors.images import GroupAt, move_pin
from cluster_reconciler.actors.shapes.former_settings import continuing
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider.lives.overtaken import without_pruning
from cluster_reconciler.executors.images import ImageId
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import is_stale


def with_earlier_work(
    folder: RunFolder,
    start: LoadedShape,
    mode: Mode,
    progress: Progress | None,
    inform: Inform,
    wording: Wording,
    *,
    rerun: Sequence[str] = (),
) -> ClusterShape:
    """Write the results that a start keeps to its state file, and return the shape to start with.

    Pass `progress` if a new run begins from the records, and None for a takeover.  The words in
    `rerun` select jobs that run from scratch in any case.  Raises RequestRefused.
    """
    if not (mode.resumes and progress):
        return _take_over(folder, start, mode, rerun, inform, wording)
    history = progress.history
    if not history.starts:
        for line in advice.shared_folders(history, start.shape):
            inform(line)
        if rerun:
            inform(advice.nothing_to_keep(mode, wording))
        return start.shape
    progress = progress.with_rerun(rerun)
    if mode is Mode.FAILED:
        refuse_without_inputs(progress, progress.to_run(mode), wording)
    facts = gathering.facts_of_new_run(start, progress, mode, folder, inform)
    files = KeptFiles(start, history.found)
    keeping = keep(facts, datetime.now(UTC))
    if stuck := files.place(keeping.kept.values()):
        keeping = keep(replace(facts, offers=(*facts.offers, *stuck)), datetime.now(UTC))

    # An unfinished job's record still names folders that are not usable now.
    records = {
        offer.job.task: offer.job if offer.job.is_settled else progress.records[offer.job.task]
        for offer in keeping.kept.values()
    }
    write_store(folder, keeping.stored, [*records.values(), *gathering.withdrawals(progress)])
    nodes = gathering.nodes_in(facts.shape)
    logged = (history.starts[-1].latest() | records).values()
    files.copy_logs((job for job in logged if nodes.get(job.task) == job.node), folder)
    for line in advice.new_run_lines(progress, keeping, mode, wording):
        inform(line)
    return facts.shape


def _take_over(
    folder: RunFolder,
    loaded: LoadedShape,
    mode: Mode,
    rerun: Sequence[str],
    inform: Inform,
    wording: Wording,
) -> ClusterShape:
    """Prepare the state file of a run whose reconciler has died, and return the shape to run."""
    stored = stored_in(folder)
    if stored is None or stored.draining:
        return loaded.shape
    loaded = replace(loaded, shape=continuing(stored.shape, loaded))
    if mode is Mode.FAILED:
        mode = Mode.PLAIN
    start = noted_start(folder.store)
    returning = start and returning_to(stored.shape, loaded, folder, mode, takes_over=True)
    if not (returning or mode.resumes):
        return loaded.shape

    offers = returning.offers(stored.next_attempt) if returning else ()
    if returning:
        loaded = replace(loaded, shape=loaded.shape.with_rows(returning.rows))
        stored = replace(stored, shape=replace(stored.shape, rows=returning.rows))
    shape = gathering.with_kept_rows(loaded.shape, stored)
    digests = gathering.command_digests(shape, loaded)
    facts = EarlierWork(stored, StoreTrust.INTACT, shape, offers, digests, mode)
    progress = None
    if start and mode.resumes:
        progress = gathering.progress_of_takeover(loaded, facts, start.id, inform)
    if rerun and not progress:
        raise RequestRefused(advice.no_records_to_choose_from(mode, wording))
    if progress:
        progress = progress.with_rerun(rerun)
        facts = gathering.with_own_jobs(facts, progress)
        if mode is Mode.STALE:
            _renew_images(folder, progress)

    keeping = keep(facts, datetime.now(UTC))
    records = returning.place(keeping) if returning else []
    write_store(folder, keeping.stored)
    if start and records:
        _add_records(records, start, homes_of(shape, project_folder(loaded)))
        inform(advice.returning_line(len(records)))
    for line in advice.takeover_lines(progress, stored, mode, wording):
        inform(line)
    return without_pruning(loaded.shape, facts.afresh)


def _renew_images(folder: RunFolder, progress: Progress) -> None:
    """Let stale jobs run on their tag's present image, and not on that of the run's start."""
    assessment = progress.assessment
    stale = {task[0] for task, verdict in assessment.verdicts.items() if is_stale(verdict)}
    for group in progress.shape.on_each_provider():
        if group.group_id in stale:
            tag = assessment.groups[group.group_id].tags.get(group.provider)
            if tag and tag.image_id:
                at = GroupAt(group.group_id, group.provider)
                move_pin(folder.store, at, ImageId(tag.image_id))


def _add_records(records: list[JobRecord], start: StartRecord, homes: dict[str, str]) -> None:
    """Add the records of jobs from other starts to those of `start`."""
    for home in {homes[job.group] for job in records}:
        file = RecordFile(home, start.id)
        file.add(start)
        for job in records:
            if homes[job.group] == home:
                file.add(job)
        with suppress(OSError):  # The reconciler rebuilds missing records, and reports the disk.
            file.sync()

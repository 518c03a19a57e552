"""Finds the stale results of a run that has no reconciler, because it has ended or was killed.

This module is slow to import, so clients import it only when they need it.
"""

import os
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import GONE
from cluster_reconciler.actors.results.records.groups import (
    recorded_providers,
    recorded_sources,
    with_former_rows,
)
from cluster_reconciler.actors.results.records.homes import (
    results_folders,
)
from cluster_reconciler.actors.results.records.judge import (
    FreshnessJudge,
    new_file_notices,
    sources_by_group,
)
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.summary import Summary, summary_from_record
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.stale_jobs import with_staleness_verdict
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_archived
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import (
    current_outputs_folder,
    with_located_outputs,
)
from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    records_of,
    saved_log_folders,
    start_record_of,
    with_restored_results,
)
from cluster_reconciler.actors.runs.control.run_dir.results import (
    task_key_of,
    with_job_outcomes,
    with_recorded_provider,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.runs.shape_files.former_settings import (
    specs_on_unlisted_providers,
    with_former_providers,
)
from cluster_reconciler.actors.runs.shape_files.referenced_secrets import referenced_secret_files
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, load
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import Fingerprinter, Sources
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.sources.fingerprints import shape_files
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages.freshness import WantedTasks, wanted_tasks
from cluster_reconciler.messages.records import Fingerprints, JobRecord, task_key
from cluster_reconciler.messages.uncoded import is_mid_run_summary
from cluster_reconciler.messages.verdicts import Done, FolderDiff, Verdict
lazy from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics
lazy from cluster_reconciler.actors.results.records import edited_tables

_UNKNOWN = Done(("code", "command", "env_file", "inputs"))


class StaleResultChecker:
    """Compares recorded results with the project's present code, data and shape files.

    Each file is read only once, so use a new object to see later edits.  Call `close` afterwards.
    """

    def __init__(self, records: Records) -> None:
        self.warnings = [*records.faults, *records.folder_warnings]
        self._fingerprinter = Fingerprinter(self.warnings.append)
        self._shapes: dict[tuple[str, str], LoadedShape | None] = {}
        self._records = records
        self._last = {(s.record.run, s.record.file): s.record.id for s in records.starts}
        self._judge = FreshnessJudge(
            self._fingerprinter, records.record_folders(), records.outputs_condition_of
        )

    def close(self) -> None:
        """Cancel any hashing of the project's data files that is still in progress."""
        self._fingerprinter.close()

    def staleness_by_record_id(self, start: RecordedStart) -> dict[str, Verdict]:
        """Return whether each job of a recorded run is done, stale or not done, by record id.

        A job is left out if its run has since repeated or dropped its task.
        """
        latest = start.latest_job_records()
        loaded = self._current_shape(start)
        sources = _current_sources(start, loaded)
        shape = loaded.shape if loaded else None
        lifecycles = {str(g.group_id): g.boot.lifecycle for g in shape.groups} if shape else {}
        wanted = {
            group.name: WantedTasks(
                tuple(task_key(group.name, *task) for task in group.tasks.items()),
                group.after,
                group.together,
                lifecycle=lifecycles.get(group.name),
            )
            for group in start.record.groups
        }
        # `plan --stale` checks the latest run, and takes the jobs of earlier runs (`past`) into
        # account.  Do the same if `start` is the latest run, so that both report the same jobs.
        is_last = self._last.get((start.record.run, start.record.file)) == start.record.id
        past = self._records.jobs_of(start.record.run) if is_last else []
        try:
            assessment = self._judge.assess(wanted, sources, latest, past)
        except ValueError:
            # Report every job's staleness as unknown, because the groups' `after` keys form a
            # cycle.  That is possible only if someone has edited the record.
            return dict.fromkeys(start.jobs, _UNKNOWN)
        verdicts = assessment.verdicts
        if is_last:
            notices = new_file_notices(assessment)
            for group in shape.groups if shape else ():
                if group.group_id not in wanted or not group.boot.matrix_table:
                    continue
                edit = edited_tables.compare_table_with_tasks(
                    group, wanted[group.group_id].tasks, group.matrix
                )
                verdicts |= edit.mark_removed_rows_stale(verdicts)
                if edit.added:
                    notices.append(edit.added_rows_notice())
            self.warnings += (text for text in notices if text not in self.warnings)
        had_steps = any(group.after for group in start.record.groups)
        is_pipeline = shape and (had_steps or any(group.after for group in shape.groups))
        if shape and is_pipeline and (edited := wanted_tasks(shape)) != wanted:
            # Check a pipeline again, against the tasks in the current shape file.  A step is also
            # stale if the user has edited its `after` key, or the matrix of an earlier step.
            verdicts |= self._judge.assess(edited, sources, latest, past).verdicts
        return {job.id: verdicts[task] for task, job in latest.items() if task in verdicts}

    def present_fingerprints(self, start: RecordedStart) -> dict[str, Fingerprints]:
        """Return, by group, the hashes with which the results of a recorded run are compared."""
        sources = _current_sources(start, self._current_shape(start))
        return {name: self._judge.present_fingerprints(own) for name, own in sources.items()}

    def code_edits_between_tries(
        self, jobs: Iterable[JobRecord]
    ) -> dict[tuple[str, str], FolderDiff]:
        """Return how each job's code differs from that of the earlier tries that it continued.

        The keys are pairs of the earlier hash and the job's own.
        """
        continued = (job.made_from for job in jobs if job.made_from.checkpoint)
        return self._fingerprinter.differences(
            results_folders(self._records.record_folders()),
            ((made, Fingerprints(code=made.code_hash)) for made in continued),
        )

    def save_file_hashes(self, home: str, present: Fingerprints) -> None:
        """Save the hash of each file of the `present` code in the outputs folder `home`."""
        self._fingerprinter.save_file_hashes(f"{home}/{RESULTS}", replace(present, inputs=None))

    def edited_scalars(self, start: RecordedStart) -> dict[str, dict[str, str]]:
        """Return the `scalars` patterns that were edited in the shape file after this run, by
        group.

        Added and removed metrics apply only to the file's latest run.  Otherwise, adding a metric
        would mean searching the logs of all older runs.
        """
        is_last = self._last.get((start.record.run, start.record.file)) == start.record.id
        loaded = self._current_shape(start)
        edited = {}
        recorded = {group.name: group.scalars for group in start.record.groups}
        for group in loaded.shape.groups if loaded else ():
            old = recorded.get(group.group_id, {})
            new = group.boot.lifecycle.scalars if group.boot.lifecycle else {}
            if not is_last:
                new = {name: new.get(name, pattern) for name, pattern in old.items()}
            if new and new != old:
                edited[str(group.group_id)] = new
        return edited

    def _current_shape(self, start: RecordedStart) -> LoadedShape | None:
        """Load the current version of a recorded run's shape file.

        Return None if the file is missing, invalid or untrusted.
        """
        if _is_inside_job_outputs(Path(start.project)) or not os.path.isfile(start.file):
            return None
        provider = start.record.default_provider
        if (start.file, provider) not in self._shapes:
            # Files in `shape_files` do not count as the project's code.  Add this one, which can be
            # missing there if the run was started on another computer.
            shape_files.add(os.path.realpath(start.file))
            self._shapes[start.file, provider] = self._load_trusted_shape(start.file, provider)
        return self._shapes[start.file, provider]

    def _load_trusted_shape(self, file: str, provider: str) -> LoadedShape | None:
        """Load a shape file, or warn and return None if it is invalid or its owner is untrusted.

        Missing input files cause a warning, but the shape is still returned.
        """
        try:
            opener = trusted_opener(file)
        except RequestRefused as refusal:
            self.warnings.append(f"results are only partly checked for changes: {refusal}")
            return None
        read = partial(load, file, provider=provider, advises=False, opener=opener)
        loading = read()
        if loading.faults:
            cause = "the shape file has an error, so results are only partly checked for changes"
            self.warnings.append(printable(f"{cause}: {loading.faults[0]}"))
        # A missing input file is enough to make loading fail.  Retry without checking the inputs,
        # so that we can still detect an edited command.
        return loading.loaded or read(needs_inputs=False).loaded


def _is_inside_job_outputs(project: Path) -> bool:
    """Return whether the folder `project` lies within job outputs, and so cannot be trusted.

    A shape file there must not be loaded, because loading imports the plug-ins that it names.
    """
    if os.path.isdir(project / RESULTS) and not Path.cwd().is_relative_to(project):
        return True
    return any(os.path.isdir(folder / RESULTS) for folder in project.parents)


def _current_sources(start: RecordedStart, loaded: LoadedShape | None) -> dict[str, Sources]:
    """Return, by group, the command's hash and the code and data paths to check for changes.

    They come from `loaded`, which is the shape file as it is now.  For a group that is not in
    `loaded`, they come from the records.
    """
    groups = {group.name: group for group in start.record.groups}
    # Skip groups whose record has no command.  Such a record was rebuilt from an archived run, and
    # does not say which code and data the group used.
    sources = {name: recorded_sources(g, start.project) for name, g in groups.items() if g.command}
    # The user might have edited a command in the shape file since the run.  So drop the recorded
    # commands: only `loaded` can say what they are now.
    if start.file:
        sources = {name: _with_unknown_command(recorded) for name, recorded in sources.items()}
    elif start.record.default_provider:
        # The subcommand `run` started this run, so there is no shape file.  The recorded command is
        # the one for the default provider.  For any other provider, mark the command as unknown.
        others = {job.provider for job in start.jobs.values()} - {start.record.default_provider}
        for name, recorded in sources.items():
            elsewhere = dict.fromkeys(others, replace(recorded, command=None))
            sources[name] = replace(recorded, elsewhere=elsewhere | recorded.elsewhere)
    if loaded is None:
        return sources
    shape = with_former_providers(loaded, recorded_providers(loaded.shape, start.record.groups))
    shape = with_former_rows(shape, start.record.groups)
    specs = specs_on_unlisted_providers(loaded, shape)
    return sources | sources_by_group(
        shape, specs, referenced_secret_files(loaded.file, loaded.shape, loaded)
    )


def _with_unknown_command(sources: Sources) -> Sources:
    """Return a group's code and data paths, with its command set to unknown on every provider."""
    elsewhere = {name: _with_unknown_command(there) for name, there in sources.elsewhere.items()}
    return replace(sources, command=None, elsewhere=elsewhere)


def mark_stale_in_saved_status(folder: RunFiles, status: RunStatus) -> StatusWithStaleness:
    """Mark the jobs whose results are out of date, in the saved `status` of an inactive run.

    The return value also has the jobs' saved metrics, and warnings about damaged job records.
    """
    warnings = status.warnings
    if is_archived(folder):
        # Create any missing records of archived runs, and show only the warnings from that import.
        # The warnings in the saved status do not concern the results.
        warnings = tuple(import_archived_runs(folder.origin().project))
    records, own = records_of(folder)
    # An unnamed run that a Python program started keeps no records, so we cannot check its results.
    if (record := own.record if own else start_record_of(folder)) is None:
        return StatusWithStaleness(status, {}, warnings)
    own = own or RecordedStart(record, folder.origin().project, {})
    done = (task_key_of(node) for node in status.nodes if node.result == "succeeded")
    start = with_restored_results(records, own, done)
    with closing(StaleResultChecker(records)) as judge:
        verdicts = judge.staleness_by_record_id(start) if start.jobs else {}
        edited = judge.edited_scalars(start)
    latest = start.latest_job_records()
    if start.record.run_id and not (start.record.ended_at or folder.path.exists()):
        cause = "it was killed, or is still running elsewhere"
        judge.warnings.append(f"the records of run {status.run.name} have no end: {cause}")
    # The user can `cancel` jobs after the run has ended.  Only the records show that, so update the
    # saved status from them.
    if is_archived(folder) and start.record.ended_at:
        status = with_job_outcomes(status, records.task_outcomes_of(own))
    nodes: list[NodeView] = []
    summaries = {}
    printed = {}
    folders: dict[str, str | None] = {}
    in_workdir = {group.group for group in status.groups if group.workdir}
    for node in status.nodes:
        task = task_key(node.group, node.node, node.values)
        job = latest.get(task)
        if job is None or job.outcome != node.state:
            nodes.append(_without_record(node, records))
            if nodes[-1].stale == (GONE,):
                folders[node.node] = None
            continue
        view = with_staleness_verdict(with_recorded_provider(node, job), verdicts.get(job.id))
        nodes.append(with_located_outputs(view, records.outputs_folder_of(job)))
        folders[node.node] = records.folder_with_outputs_of(job)
        if job.printed or job.group in edited:
            printed[node.node] = PrintedMetrics.from_record(job, is_outdated=job.group in edited)
        if summary := _recorded_summary(job, records, in_workdir=job.group in in_workdir):
            summaries[node.node] = summary
    status = replace(status, nodes=tuple(nodes), warnings=(*status.warnings, *judge.warnings))
    groups = tuple(replace(g, scalars=edited.get(g.group, g.scalars)) for g in status.groups)
    logs = saved_log_folders(folder) if any(group.scalars for group in groups) else {}
    warnings = *warnings, *judge.warnings
    status = replace(status, groups=groups)
    return StatusWithStaleness(status, summaries, warnings, logs, printed, folders=folders)


def _without_record(node: NodeView, records: Records) -> NodeView:
    """Return the status of a job whose record is missing, so that only its folder is checked."""
    if node.result == "succeeded" and node.outputs:
        folder = current_outputs_folder(node)
        held = records.find_job_of_folder(folder) if folder else None
        if not folder or (held and node.origin not in {None, held.job.fetch}):
            return replace(node, stale=(GONE,), remarks=())
    return with_staleness_verdict(node, None)


def _recorded_summary(job: JobRecord, records: Records, *, in_workdir: bool) -> Summary | None:
    """Return the metrics saved in a job's record, and any problem with the file they came from.

    Return None if there is nothing to report.
    """
    if not (job.numbers or job.summary_fault):
        return None
    folder = records.outputs_folder_of(job)
    fault = GONE if job.outputs and not folder else ""
    if folder and in_workdir and not origins.read(folder):
        # In a `workdir`, only the mtime shows whether a summary file is left from an earlier job.
        # This folder has no origin label, so it is a copy, and its mtimes are useless.  Use the
        # result of the check that was saved in the job's record.
        fault = job.summary_fault
    if job.numbers:
        is_fetched = job.outputs and not is_mid_run_summary(job.summary_fault)
        fault = fault if is_fetched else job.summary_fault
        return replace(summary_from_record(job), fault=fault)
    return Summary(fault=fault) if fault else None

"""Finds the stale results of a run that has no reconciler, because it has ended or was killed.

This module is slow to import, so clients import it only when they need it.
"""

import os
from contextlib import closing
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import is_archived
from cluster_reconciler.actors.control.run_dir.found import admitted
from cluster_reconciler.actors.control.run_dir.intake import take_in
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.control.run_dir.recorded import kept_logs, records_of, start_of
from cluster_reconciler.actors.control.run_dir.results import with_accounts
from cluster_reconciler.actors.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.records.groups import (
    recorded_providers,
    sources_in,
    with_former_rows,
)
from cluster_reconciler.actors.records.judge import FreshnessJudge, notices_of, sources_by_group
from cluster_reconciler.actors.records.reader import RecordedStart, Records
from cluster_reconciler.actors.records.summary import NOT_FETCHED, Summary, summary_of
from cluster_reconciler.actors.reports.staleness import GONE
from cluster_reconciler.actors.shapes.former_settings import specs_elsewhere, with_former
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.fingerprints import shape_files
from cluster_reconciler.executors.made_from import Fingerprinter, Sources
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages.freshness import Wanted, wanted_in
from cluster_reconciler.messages.records import JobRecord, task_key
from cluster_reconciler.messages.verdicts import Done, Verdict

_UNKNOWN = Done(("code", "command", "env_file", "inputs"))


class StartJudge:
    """Compares recorded results with the project's present code, data and shape files.

    Each file is read only once, so use a new object to see later edits.  Call `close` afterwards.
    """

    def __init__(self, records: Records) -> None:
        self.warnings = [*records.faults]
        self._fingerprinter = Fingerprinter(self.warnings.append)
        self._shapes: dict[tuple[str, str], LoadedShape | None] = {}
        self._records = records
        self._last = {(s.record.run, s.record.file): s.record.id for s in records.starts}
        self._judge = FreshnessJudge(self._fingerprinter, records.homes(), records.condition_of)

    def close(self) -> None:
        """Cancel any hashing of the project's data files that is still in progress."""
        self._fingerprinter.close()

    def verdicts(self, start: RecordedStart) -> dict[str, Verdict]:
        """Return whether each job of a recorded run is done, stale or not done, by record id.

        A job is left out if its run has since repeated or dropped its task.
        """
        latest = start.latest()
        loaded = self._shape_of(start)
        sources = _sources(start, loaded)
        shape = loaded.shape if loaded else None
        lifecycles = {str(g.group_id): g.boot.lifecycle for g in shape.groups} if shape else {}
        wanted = {
            group.name: Wanted(
                tuple(task_key(group.name, *task) for task in group.tasks.items()),
                group.after,
                group.together,
                lifecycle=lifecycles.get(group.name),
            )
            for group in start.record.groups
        }
        # Only a run's last start can be resumed, so only its verdicts must agree with `plan`.
        is_last = self._last.get((start.record.run, start.record.file)) == start.record.id
        past = self._records.jobs_of(start.record.run) if is_last else []
        try:
            assessment = self._judge.assess(wanted, sources, latest, past)
        except ValueError:  # Only an edited record can have a cycle in `after`.
            return dict.fromkeys(start.jobs, _UNKNOWN)
        verdicts = assessment.verdicts
        if is_last:
            notices = notices_of(assessment)
            for group in shape.groups if shape else ():
                if group.group_id not in wanted or not group.boot.matrix_table:
                    continue
                from cluster_reconciler.actors.records import edited_tables  # noqa: PLC0415

                edit = edited_tables.table_edit(group, wanted[group.group_id].tasks, group.matrix)
                verdicts |= edit.outdated(verdicts)
                if edit.added:
                    notices.append(edit.notice())
            self.warnings += (text for text in notices if text not in self.warnings)
        had_steps = any(group.after for group in start.record.groups)
        if shape and (had_steps or any(group.after for group in shape.groups)):
            # A later step is also stale if its `after`, or the matrix before it, has been edited.
            verdicts |= self._judge.assess(wanted_in(shape), sources, latest, past).verdicts
        return {job.id: verdicts[task] for task, job in latest.items() if task in verdicts}

    def edited_scalars(self, start: RecordedStart) -> dict[str, dict[str, str]]:
        """Return the `scalars` that were edited in the shape file after this run, by group.

        Only the file's last run gains and loses names, so that a new name rereads no older logs.
        """
        is_last = self._last.get((start.record.run, start.record.file)) == start.record.id
        loaded = self._shape_of(start)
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

    def _shape_of(self, start: RecordedStart) -> LoadedShape | None:
        """Load the current version of a recorded run's shape file.

        Return None if the file is missing, invalid or untrusted.
        """
        if _is_among_outputs(Path(start.project)) or not os.path.isfile(start.file):
            return None
        provider = start.record.default_provider
        if (start.file, provider) not in self._shapes:
            # The file is no code, even if no run was started from it on this machine.
            shape_files.add(os.path.realpath(start.file))
            self._shapes[start.file, provider] = self._load(start.file, provider)
        return self._shapes[start.file, provider]

    def _load(self, file: str, provider: str) -> LoadedShape | None:
        try:
            opener = admitted(file)
        except RequestRefused as refusal:
            self.warnings.append(f"results are only partly checked for changes: {refusal}")
            return None
        read = partial(load, file, provider=provider, advises=False, opener=opener)
        loading = read()
        if loading.faults:
            cause = "the shape file has a fault, so results are only partly checked for changes"
            self.warnings.append(printable(f"{cause}: {loading.faults[0]}"))
        # Missing data must not hide an edit of the command.
        return loading.loaded or read(needs_inputs=False).loaded


def _is_among_outputs(project: Path) -> bool:
    """Return whether the folder `project` lies within job outputs, and so cannot be trusted.

    A shape file there must not be loaded, because loading imports the plug-ins that it names.
    """
    if os.path.isdir(project / RESULTS) and not Path.cwd().is_relative_to(project):
        return True
    return any(os.path.isdir(folder / RESULTS) for folder in project.parents)


def _sources(start: RecordedStart, loaded: LoadedShape | None) -> dict[str, Sources]:
    """Return each group's command digest and the paths of its code and data, by group name.

    They come from `loaded`, which is the shape file as it is now.  For a group that is not in
    `loaded`, they come from the records.
    """
    groups = {group.name: group for group in start.record.groups}
    # A group has no command if its record was reconstructed later, and then nothing is known.
    sources = {name: sources_in(g, start.project) for name, g in groups.items() if g.command}
    if start.file:  # Only the file can tell whether the command is still the same.
        sources = {name: _without_command(recorded) for name, recorded in sources.items()}
    elif start.record.default_provider:  # `run` keeps no file with the other providers' defaults.
        others = {job.provider for job in start.jobs.values()} - {start.record.default_provider}
        for name, recorded in sources.items():
            elsewhere = dict.fromkeys(others, replace(recorded, command=None))
            sources[name] = replace(recorded, elsewhere=elsewhere | recorded.elsewhere)
    if loaded is None:
        return sources
    shape = with_former(loaded, recorded_providers(loaded.shape, start.record.groups))
    shape = with_former_rows(shape, start.record.groups)
    return sources | sources_by_group(shape, specs_elsewhere(loaded, shape))


def _without_command(sources: Sources) -> Sources:
    elsewhere = {name: _without_command(there) for name, there in sources.elsewhere.items()}
    return replace(sources, command=None, elsewhere=elsewhere)


def judged(folder: RunFiles, status: RunStatus) -> Judged:
    """Mark the jobs whose results are out of date, in the saved `status` of an inactive run.

    The return value also has the jobs' saved metrics, and warnings about damaged job records.
    """
    warnings = status.warnings
    if is_archived(folder):
        # The run's own last warnings say nothing about its results.
        warnings = tuple(take_in(folder.origin().project))
    records, start = records_of(folder)
    if start is None and start_of(folder) is None:  # A nameless Python run keeps no records.
        return Judged(status, {}, warnings)
    with closing(StartJudge(records)) as judge:
        verdicts, latest = (judge.verdicts(start), start.latest()) if start else ({}, {})
        edited = judge.edited_scalars(start) if start else {}
    if start and start.record.run_id and not (start.record.ended_at or folder.path.exists()):
        cause = "it was killed, or goes on elsewhere"
        judge.warnings.append(f"the records of run {status.run.name} have no end: {cause}")
    if is_archived(folder) and start and start.record.ended_at:  # `cancel` may have added to them.
        status = with_accounts(status, records.accounts_of(start))
    nodes: list[NodeView] = []
    summaries = {}
    printed = {}
    folders = {}
    in_workdir = {group.group for group in status.groups if group.workdir}
    for node in status.nodes:
        task = task_key(node.group, node.node, node.values)
        job = latest.get(task)
        if job is None or job.outcome != node.state:
            nodes.append(with_verdict(node, None))
            continue
        view = with_verdict(node, verdicts.get(job.id))
        if (outputs := records.outputs_of(job)) and outputs != node.outputs:
            view = replace(view, outputs=outputs, origin=None)  # Its label leads elsewhere.
        nodes.append(view)
        folders[node.node] = records.folder_of(job)
        if job.printed or job.group in edited:
            from cluster_reconciler.actors.logs.scalars import Printed  # noqa: PLC0415  # slow

            printed[node.node] = Printed.from_record(job, is_outdated=job.group in edited)
        if summary := _recorded_summary(job, records, in_workdir=job.group in in_workdir):
            summaries[node.node] = summary
    status = replace(status, nodes=tuple(nodes), warnings=(*status.warnings, *judge.warnings))
    groups = tuple(replace(g, scalars=edited.get(g.group, g.scalars)) for g in status.groups)
    logs = kept_logs(folder) if any(group.scalars for group in groups) else {}
    warnings = *warnings, *judge.warnings
    status = replace(status, groups=groups)
    return Judged(status, summaries, warnings, logs, printed, folders=folders)


def _recorded_summary(job: JobRecord, records: Records, *, in_workdir: bool) -> Summary | None:
    """Return the metrics saved in a job's record, and any problem with the file they came from.

    Return None if there is nothing to report.
    """
    if not (job.numbers or job.summary_fault):
        return None
    folder = records.outputs_of(job)
    fault = GONE if job.outputs and not folder else ""
    if folder and in_workdir and not origins.read(folder):
        # A copy has new file times, so only the record knows that an earlier job wrote the file.
        fault = job.summary_fault
    if job.numbers:
        is_fetched = job.outputs and job.summary_fault != NOT_FETCHED
        fault = fault if is_fetched else job.summary_fault
        return replace(summary_of(job), fault=fault)
    return Summary(fault=fault) if fault else None

"""Lists the folders beside a project's outputs, and says which old results are superseded."""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.recorded import project_records
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.executors.node.disk.main import report_row_of
from cluster_reconciler.executors.node.disk.survey import DiskUsageMeter
from cluster_reconciler.executors.node.disk.verdict import ItemKind, KeepReason, RemovalVerdict
from cluster_reconciler.executors.origins import (
    EARLIER,
    INCOMPLETE,
    LIVE,
    OUTPUTS_TO,
    RESCUED,
    RESULTS,
    find,
    names_in,
)
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.messages.records import JobRecord

_STRONGEST_FIRST = (
    KeepReason.CURRENT,
    KeepReason.UNKNOWN,
    KeepReason.ONLY_COPY,
    KeepReason.SUPERSEDED,
)
"""Several jobs may have their outputs in one folder, which then gets the first of their reasons."""
_BESIDE_OUTPUTS = (
    (f"{RESULTS}/logs", ItemKind.LOGS, KeepReason.KEPT),
    (LIVE, ItemKind.LOGS, KeepReason.KEPT),
    ("checkpoints", ItemKind.CHECKPOINTS, KeepReason.KEPT),
    (RESCUED, ItemKind.KEPT, KeepReason.ONLY_COPY),
    (INCOMPLETE, ItemKind.KEPT, KeepReason.ONLY_COPY),
)


def output_disk_usage_rows(project: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows in which `gc --disk` reports the space used in a project's outputs folders.

    The rows cover old results, logs, checkpoints, and rescued or incomplete outputs.
    """
    records = project_records(project)
    verdicts = _classify_earlier_outputs(records) | dict(_outputs_in_service())
    meter = DiskUsageMeter()
    homes = f"{project}/{OUTPUTS_TO}", *records.record_folders()
    for home in sorted({*map(os.path.realpath, homes)}):
        names = (name for name in names_in(f"{home}/{EARLIER}") if not name.startswith("."))
        for path in (f"{home}/{EARLIER}/{name}" for name in names):
            verdict = verdicts.get(os.path.realpath(path), RemovalVerdict(KeepReason.UNKNOWN))
            with suppress(OSError):
                yield report_row_of(meter.measure_item(ItemKind.EARLIER, path), verdict)
        for name, kind, reason in _BESIDE_OUTPUTS:
            with suppress(OSError):
                yield report_row_of(
                    meter.measure_item(kind, f"{home}/{name}"), RemovalVerdict(reason)
                )


def _outputs_in_service() -> Iterator[tuple[str, RemovalVerdict]]:
    """Yield the folders that hold the applied results of a service, in any run that is up."""
    for stored in filter(None, map(read_stored_state, active_run_folders())):
        for service, version in stored.shape.versions.items():
            for output in version.results.outputs if version.results else ():
                if output.folder and (folder := find(output.folder, output.fetch)):
                    verdict = RemovalVerdict(KeepReason.IN_USE, f"service {service}")
                    yield os.path.realpath(folder), verdict


def _classify_earlier_outputs(records: Records) -> dict[str, RemovalVerdict]:
    """Say for each folder of old job outputs, in `earlier/`, whether it is still needed."""
    runs: dict[tuple[str, str], list[RecordedStart]] = defaultdict(list)
    for start in records.starts:
        if not start.record.is_refused:
            runs[start.file, start.record.run].append(start)
    found: dict[str, list[RemovalVerdict]] = defaultdict(list)
    for (_, run), starts in runs.items():
        jobs = [job for start in starts for job in start.jobs.values() if job.outputs]
        successes = {job.task: job for job in jobs if job.outcome == "succeeded"}
        present = {job.id for job in starts[-1].latest_job_records().values()}
        last = {job.task: job for job in jobs}
        for job in jobs:
            folder = records.outputs_folder_of(job)
            if not folder or Path(folder).parent.name != EARLIER:
                continue
            if job.id in present:
                verdict = RemovalVerdict(KeepReason.CURRENT, f"run {run}")
            elif records.faults or records.outputs_condition_of(job) != "intact":
                verdict = RemovalVerdict(KeepReason.UNKNOWN)
            elif _are_outputs_superseded(job, successes.get(job.task), last[job.task], records):
                verdict = RemovalVerdict(KeepReason.SUPERSEDED, f"run {run}")
            else:
                verdict = RemovalVerdict(KeepReason.ONLY_COPY, f"run {run}")
            found[os.path.realpath(folder)].append(verdict)
    return {
        folder: min(verdicts, key=lambda verdict: _STRONGEST_FIRST.index(verdict.reason))
        for folder, verdicts in found.items()
    }


def _are_outputs_superseded(
    job: JobRecord, success: JobRecord | None, last: JobRecord, records: Records
) -> bool:
    """Return whether a later success of the same task has replaced every output file of `job`.

    Among the task's records with outputs, `success` is the latest successful one, and `last` is the
    latest of all.
    """
    if success is None or success is not last or success.unwritten_outputs:
        return False
    old = records.outputs_folder_of(job)
    new = records.outputs_folder_of(success)
    if not (old and new) or old == new or records.outputs_condition_of(success) != "intact":
        return False
    return _has_all_files(new, of=old)


def _has_all_files(folder: str, *, of: str) -> bool:
    """Return whether every file below the folder `of` also exists, by name, below `folder`."""
    errors: list[OSError] = []
    for above, _, names in os.walk(of, onerror=errors.append):
        there = os.path.join(folder, os.path.relpath(above, of))
        if not all(
            is_editor_or_desktop_file(name) or os.path.lexists(f"{there}/{name}") for name in names
        ):
            return False
    return not errors

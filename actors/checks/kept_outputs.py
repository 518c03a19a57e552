"""Lists what a project keeps beside its outputs, and says what its earlier results are worth."""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.control.run_dir.recorded import project_records
from cluster_reconciler.actors.records.reader import RecordedStart, Records
from cluster_reconciler.executors.listings import is_incidental
from cluster_reconciler.executors.node.disk.main import row_of
from cluster_reconciler.executors.node.disk.survey import Meter
from cluster_reconciler.executors.node.disk.verdict import Kind, Reason, Verdict
from cluster_reconciler.executors.origins import EARLIER, LIVE, RESULTS, names_in
from cluster_reconciler.executors.providers.common.outputs import INCOMPLETE
from cluster_reconciler.executors.providers.remote.agent.download import RESCUED
from cluster_reconciler.messages.records import JobRecord

_STRONGEST_FIRST = Reason.CURRENT, Reason.UNKNOWN, Reason.ONLY_COPY, Reason.SUPERSEDED
"""Several jobs may have their outputs in one folder, which then gets the first of their reasons."""
_BESIDE_OUTPUTS = (
    (f"{RESULTS}/logs", Kind.LOGS, Reason.KEPT),
    (LIVE, Kind.LOGS, Reason.KEPT),
    ("checkpoints", Kind.CHECKPOINTS, Reason.KEPT),
    (RESCUED, Kind.KEPT, Reason.ONLY_COPY),
    (INCOMPLETE, Kind.KEPT, Reason.ONLY_COPY),
)


def judged_outputs(project: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for each earlier result of the project, and for our other folders there."""
    records = project_records(project)
    verdicts = _verdicts(records)
    meter = Meter()
    for home in sorted({*map(os.path.realpath, (f"{project}/outputs", *records.homes()))}):
        names = (name for name in names_in(f"{home}/{EARLIER}") if not name.startswith("."))
        for path in (f"{home}/{EARLIER}/{name}" for name in names):
            verdict = verdicts.get(os.path.realpath(path), Verdict(Reason.UNKNOWN))
            with suppress(OSError):
                yield row_of(meter.measured(Kind.EARLIER, path), verdict)
        for name, kind, reason in _BESIDE_OUTPUTS:
            with suppress(OSError):
                yield row_of(meter.measured(kind, f"{home}/{name}"), Verdict(reason))


def _verdicts(records: Records) -> dict[str, Verdict]:
    """Return the verdict on each folder in `earlier/` that holds the outputs of a recorded job."""
    runs: dict[tuple[str, str], list[RecordedStart]] = defaultdict(list)
    for start in records.starts:
        if not start.record.is_refused:
            runs[start.file, start.record.run].append(start)
    found: dict[str, list[Verdict]] = defaultdict(list)
    for (_, run), starts in runs.items():
        jobs = [job for start in starts for job in start.jobs.values() if job.outputs]
        successes = {job.task: job for job in jobs if job.outcome == "succeeded"}
        present = {job.id for job in starts[-1].latest().values()}
        last = {job.task: job for job in jobs}
        for job in jobs:
            folder = records.outputs_of(job)
            if not folder or Path(folder).parent.name != EARLIER:
                continue
            if job.id in present:
                verdict = Verdict(Reason.CURRENT, f"run {run}")
            elif records.faults or records.condition_of(job) != "intact":
                verdict = Verdict(Reason.UNKNOWN)
            elif _is_replaced(job, successes.get(job.task), last[job.task], records):
                verdict = Verdict(Reason.SUPERSEDED, f"run {run}")
            else:
                verdict = Verdict(Reason.ONLY_COPY, f"run {run}")
            found[os.path.realpath(folder)].append(verdict)
    return {
        folder: min(verdicts, key=lambda verdict: _STRONGEST_FIRST.index(verdict.reason))
        for folder, verdicts in found.items()
    }


def _is_replaced(
    job: JobRecord, success: JobRecord | None, last: JobRecord, records: Records
) -> bool:
    """Return whether the task's last outputs are a success's, which has made each file again."""
    if success is None or success is not last or success.unwritten_outputs:
        return False
    old = records.outputs_of(job)
    new = records.outputs_of(success)
    if not (old and new) or old == new or records.condition_of(success) != "intact":
        return False
    return _has_all_files(new, of=old)


def _has_all_files(folder: str, *, of: str) -> bool:
    """Return whether `folder` has a file of the same name for each one in the folder `of`."""
    errors: list[OSError] = []
    for above, _, names in os.walk(of, onerror=errors.append):
        there = os.path.join(folder, os.path.relpath(above, of))
        if not all(is_incidental(name) or os.path.lexists(f"{there}/{name}") for name in names):
            return False
    return not errors

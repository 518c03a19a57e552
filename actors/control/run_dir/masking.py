"""Hides the secrets that jobs have written to their summary files.

Only the reconciler knows a job's secrets, so a client relies on the masked summary in the job's
record.  This module is slow to import.
"""

from collections.abc import Iterable, Mapping
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.control.run_dir.recorded import jobs_recorded_in, start_of
from cluster_reconciler.actors.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.records.details import TEXTS_HIDDEN
from cluster_reconciler.actors.records.summary import Summary, summary_of
from cluster_reconciler.actors.reports.staleness import GONE, PARTLY_GONE
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.redaction.secret_references import MASK, is_reference

_HIDDEN = "the job has no record, so texts that may hold a secret are hidden"


def masked_summaries(
    folder: RunFiles, jobs: Iterable[NodeView], summaries: Mapping[str, Summary]
) -> dict[str, Summary]:
    """Return a masked version of each summary that may contain a secret, by node name.

    A job whose outputs are gone gets its recorded summary, since the file may be another job's.
    """
    if (start := start_of(folder)) is None:  # A nameless Python run keeps no records.
        return {}
    if start.run_id and not any(group.command for group in start.groups):
        return {}  # The run is of version 0.4.0, whose table has always shown the files' texts.
    ended = (record for record in jobs_recorded_in(folder) if record.outcome != "started")
    recorded = {record.node: record for record in ended}
    masked, listed = {}, cache(origins.names_in)
    for job in (job for job in jobs if job.node in summaries):
        summary, record = summaries[job.node], recorded.get(job.node)
        # The record may still describe an earlier try.  Copied outputs have no origin to tell.
        saved = record.numbers if record and job.origin in {None, record.fetch} else None
        cells = summary.numbers
        texts = {name: MASK for name, cell in cells.items() if isinstance(cell, str)}
        if record and saved is not None and GONE in (job.stale or ()):
            masked[job.node] = replace(summary_of(record), fault=GONE)
        elif record and saved and PARTLY_GONE in (job.stale or ()) and not summary.version:
            masked[job.node] = replace(summary_of(record), fault="")
        elif record and cells and saved and MASK in str(saved):
            # Numbers still come from the file, where the user may have corrected them.
            shown = (name for name in saved if name not in texts and MASK not in str(saved[name]))
            numbers = {name: cells[name] for name in shown if name in cells}
            is_hidden = record.summary_fault == TEXTS_HIDDEN
            fault = TEXTS_HIDDEN if is_hidden else summary.fault
            series = {n: curve for n, curve in summary.series.items() if n in record.extremes}
            masked[job.node] = replace(summary, numbers=saved | numbers, fault=fault, series=series)
        elif texts and saved is None and may_have_secrets(job, listed):
            fault = summary.fault or _HIDDEN
            masked[job.node] = replace(summary, numbers=cells | texts, fault=fault)
    return masked


def may_have_secrets(job: NodeView, listed: origins.Listing) -> bool:
    """Return False only if the settings saved with the job's outputs show that it got no secret."""
    outputs = current_outputs_folder(job, listed)
    origin = origins.read(outputs) if outputs else None
    if origin is None or origin.env_file:
        return True
    return MASK in str(origin) or any(map(is_reference, origin.env.values()))

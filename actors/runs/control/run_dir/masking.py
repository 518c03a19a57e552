"""Hides the secrets that jobs have written to their summary files.

Only the reconciler knows a job's secrets, so a client relies on the masked summary in the job's
record.  This module is slow to import.
"""

from collections.abc import Iterable, Mapping
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import GONE, PARTLY_GONE
from cluster_reconciler.actors.results.records.details import TEXTS_HIDDEN
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.summary import Summary, summary_from_record
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    jobs_recorded_in,
    records_of,
    start_record_of,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.redaction.secret_references import MASK, is_reference
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.uncoded import has_hidden_texts

_HIDDEN = "the job has no record, so texts that may hold a secret are hidden"


def masked_summaries(
    folder: RunFiles, jobs: Iterable[NodeView], summaries: Mapping[str, Summary]
) -> dict[str, Summary]:
    """Return a masked version of each summary that may contain a secret, by node name.

    A job whose outputs are gone gets its recorded summary, since the file may be another job's.
    """
    start = start_record_of(folder)
    # An unnamed Python run (`start` is None) has no job records, so we cannot tell what to mask.  A
    # run from release 0.4.0 keeps its unmasked summaries, as in that release.
    if start is None or _is_imported_from_old_release(start):
        return {}

    @cache
    def imported_start_ids() -> set[str]:
        """Return the ids of the recorded runs from version 0.4.0, which masked no text."""
        records, _ = records_of(folder)
        return {
            past.record.id for past in records.starts if _is_imported_from_old_release(past.record)
        }

    ended = (record for record in jobs_recorded_in(folder) if record.outcome != "started")
    recorded = {record.node: record for record in ended}
    listed = cache(origins.names_in)
    masked = {}
    for job in (job for job in jobs if job.node in summaries):
        summary = summaries[job.node]
        record = recorded.get(job.node)
        reasons = job.stale or ()
        # Check whether the record is missing or belongs to another download of the outputs.  For
        # copied outputs, `job.origin` is None, and we assume that the record matches.
        if record is None or job.origin not in {None, record.fetch}:
            # Only a matching record says which values are secret, so treat every string as suspect.
            texts = {name: MASK for name, cell in summary.numbers.items() if isinstance(cell, str)}
            if texts and may_have_secrets(job, listed):
                fault = summary.fault or _HIDDEN
                masked[job.node] = replace(summary, numbers=summary.numbers | texts, fault=fault)
        elif GONE in reasons:
            masked[job.node] = replace(summary_from_record(record), fault=GONE)
        elif record.numbers and PARTLY_GONE in reasons and not summary.version:
            masked[job.node] = replace(summary_from_record(record), fault="")
        elif (
            summary.numbers
            and MASK in str(record.numbers)
            and record.start not in imported_start_ids()
        ):
            masked[job.node] = _mask_from_record(record, summary)
    return masked


def _is_imported_from_old_release(start: StartRecord) -> bool:
    """Return whether this record was rebuilt for a run of version 0.4.0, which masked no text."""
    return bool(start.run_id) and not any(group.command for group in start.groups)


def _mask_from_record(record: JobRecord, summary: Summary) -> Summary:
    """Hide secrets in `summary`, by taking its strings and masked numbers from the job's record.

    The other numbers still come from the file, where the user may have corrected them.
    """
    numbers = dict(record.numbers)
    for name, cell in summary.numbers.items():
        if name in numbers and not isinstance(cell, str) and MASK not in str(numbers[name]):
            numbers[name] = cell
    fault = TEXTS_HIDDEN if has_hidden_texts(record.summary_fault) else summary.fault
    series = {name: curve for name, curve in summary.series.items() if name in record.extremes}
    return replace(summary, numbers=numbers, fault=fault, series=series)


def may_have_secrets(job: NodeView, listed: origins.Listing) -> bool:
    """Return whether the job may have received a secret, judging by its saved settings.

    If no settings were saved with the job's outputs, the answer is True.
    """
    outputs = current_outputs_folder(job, listed)
    origin = origins.read(outputs) if outputs else None
    if origin is None or origin.env_file:
        return True
    return MASK in str(origin) or any(map(is_reference, origin.env.values()))

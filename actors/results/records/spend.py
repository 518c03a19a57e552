"""Works out from a run's records what it has spent."""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.finder import RunLocation, find_records_to_show
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.reader import RecordedStart
lazy from cluster_reconciler.actors.store.file import Stored


def recorded_spend(starts: Sequence[RecordedStart]) -> float:
    """Return the US dollars that a run has spent so far.

    `starts` has the records of each `up` command, oldest first.  The total of an `up` that
    was killed may lag or be missing, so it counts for at least the costs of its jobs.
    """
    total = 0.0
    for start in starts:
        record = start.record
        if record.ended_at:
            total = record.spent or 0.0
            continue
        carried = total if record.is_continuation else 0.0
        of_jobs = sum(job.cost or 0 for job in start.jobs.values() if job.start == record.id)
        total = max(carried + of_jobs, record.spent or 0.0)
    return total


def recorded_spend_by_provider(starts: Sequence[RecordedStart]) -> dict[str, float]:
    """Return the US dollars that a run has spent on each provider, according to its records."""
    for start in reversed(starts):
        record = start.record
        if record.spent_by_provider or record.ended_at or not record.is_continuation:
            return record.spent_by_provider
    return {}


def exhausted_budget_total(starts: Sequence[RecordedStart]) -> float:
    """Return the `budget.total` of the latest `up` if that budget ran out, or else 0."""
    last = starts[-1].record
    if last.is_spent or last.rentals_ended:
        return last.budget_total or 0.0
    return 0.0


def with_recorded_spend(stored: Stored, start: StartRecord) -> Stored:
    """Return the data recovered from a damaged state file, with at least the recorded spend.

    `start` describes the run's current `up`, as `read_start_record` returns it.
    """
    starts = _read_run_history(start)
    # Subtract the cost of machines that are still being billed, or it would count twice: in their
    # bills, and in the records of their tasks.
    still_open = sum(attempt.bill.before for attempt in stored.attempts if attempt.bill)
    spent = round(recorded_spend(starts) - still_open, 6)
    if spent > stored.spent:
        stored = replace(stored, spent=spent, spent_by_provider=recorded_spend_by_provider(starts))
    total = start.budget_total or 0.0
    if start.is_spent:
        stored = replace(stored, used_up=total)
    if start.rentals_ended:
        stored = replace(stored, rented_up_to=total)
    return stored


def _read_run_history(start: StartRecord) -> list[RecordedStart]:
    """Read the records of each `up` command of a run, oldest first.

    The list ends with `start`, even if its record file has been deleted.
    """
    earlier = []
    jobs = {}
    for past in find_records_to_show(RunLocation.of(start), start).starts:
        if past.record.id == start.id:
            jobs = past.jobs
            break
        if (past.record.run, past.record.file) == (start.run, start.file):
            earlier.append(past)
    return [*earlier, RecordedStart(start, start.project, jobs)]

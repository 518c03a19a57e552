"""Accepts edits of the code for an ended run's results, or withdraws that, in the run's records."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.actors.runs.control.client.ended_records import (
    append_job_records,
    folders_to_change,
    records_of_ended_run,
    selected_job_records,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.runs.control.run_dir.judging import StaleResultChecker
from cluster_reconciler.actors.runs.control.run_dir.recorded import starts_of_same_run
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.runs.resume.history import reusable_jobs, tasks_of
from cluster_reconciler.messages.acceptance import (
    acceptance_for,
    has_unaccepted_mixed_code,
    jobs_with_latest_acceptance,
)
from cluster_reconciler.messages.records import Acceptance, JobRecord, task_key
from cluster_reconciler.messages.verdicts import Done, Reason, Verdict, is_stale


class Proposal(Struct, frozen=True):
    """What `accept` would do with the stale results that the user has chosen."""

    accepted: list[JobRecord]
    """The records to write, each with its new acceptance last."""
    refused: list[tuple[JobRecord, tuple[Reason, ...]]]
    """The results that are stale for another reason than their own code, with the reasons."""
    mixed_code: list[JobRecord]
    """The results of mixed code, which are accepted only if the user names their nodes."""
    named_despite_mixed_code: list[str]
    """The nodes in `accepted` for which the user has done that."""


class EndedRunResults:
    """The chosen results of an ended run.  Call `close` afterwards."""

    def __init__(self, folder: RunFiles, words: Sequence[str]) -> None:
        """Choose the jobs that `words` select, or else all jobs.  Raises RequestRefused."""
        self._folder, self._words = folder, {*words}
        self._records, self._start = records_of_ended_run(folder)
        latest = self._start.latest_job_records()
        unreplaced = self._unreplaced_results()
        self._earlier_starts = {job.id: start for job, start in unreplaced}
        # Use the names that `status` shows, because a plain `up` may have renumbered the tasks.
        groups = self._start.record.groups if unreplaced else ()
        names = {task_key(g.name, node, row): node for g in groups for node, row in g.tasks.items()}
        latest |= {job.task: replace(job, node=names[job.task]) for job, _ in unreplaced}
        self._jobs = {job.id: job for job in latest.values()}
        self._chosen = [*latest.values()]
        if words:
            tasks = (job.task for job in selected_job_records(self._start, words))
            self._chosen = [latest[task] for task in tasks if task in latest]
        self._checker = StaleResultChecker(self._records)
        self.warnings = self._checker.warnings

    def close(self) -> None:
        """Cancel any hashing of the project's data files that is still in progress."""
        self._checker.close()

    def propose(self) -> Proposal:
        """Work out which stale results would be up to date if the present code were accepted."""
        before = self._verdicts_with({})
        stale = [job for job in self._chosen if is_stale(before.get(job.id))]
        present, now = self._checker.present_fingerprints(self._start), datetime.now(UTC)

        @cache
        def acceptance_in(group: str, verdict: Verdict) -> Acceptance | None:
            return acceptance_for(verdict, present[group], now) if group in present else None

        edits = self._checker.code_edits_between_tries(stale)
        mixed = {job.node for job in stale if has_unaccepted_mixed_code(job.made_from, edits)}
        needs_name = mixed - self._words
        candidates = [job for job in stale if job.node not in needs_name]
        accepted = {
            job.id: job.with_acceptances((*job.made_from.accepted, acceptance))
            for job in candidates
            if (acceptance := acceptance_in(job.group, before[job.id]))
        }
        refused: dict[str, tuple[JobRecord, tuple[Reason, ...]]] = {}
        # Judge the records as they would be.  Repeat that after dropping any of them, because a
        # later pipeline step may have been up to date only thanks to a dropped acceptance.
        while True:
            after = self._verdicts_with(accepted) if accepted else before
            for job in candidates:
                if not isinstance(verdict := after[job.id], Done) and verdict.reasons:
                    refused.setdefault(job.id, (job, verdict.reasons))
            if accepted.keys().isdisjoint(refused):
                break
            accepted = {key: job for key, job in accepted.items() if key not in refused}
        return Proposal(
            accepted=[*accepted.values()],
            refused=[*refused.values()],
            mixed_code=[job for job in stale if job.node in needs_name],
            named_despite_mixed_code=[job.node for job in accepted.values() if job.node in mixed],
        )

    def accept(self, proposal: Proposal, warn: Callable[[str], object]) -> None:
        """Write the proposed acceptances to the records.  Raises RequestRefused."""
        present = self._checker.present_fingerprints(self._start)
        # Save the accepted code's file hashes.  Without them, even an added file would make the
        # results stale again, and the next edits could not be named.
        for home, group in {
            (home, job.group)
            for job in proposal.accepted
            for home in folders_to_change(self._records, self._start_of(job), job)
        }:
            self._checker.save_file_hashes(home, present[group])
        self._write(proposal.accepted, warn)

    def withdraw(self, warn: Callable[[str], object]) -> list[JobRecord]:
        """Withdraw the latest acceptance, and return the records as they were before.

        Raises RequestRefused.
        """
        jobs = jobs_with_latest_acceptance(self._chosen)
        if not jobs:
            raise RequestRefused("nothing to undo: none of these results has been accepted")
        self._write([job.with_acceptances(job.made_from.accepted[:-1]) for job in jobs], warn)
        return jobs

    def is_unreplaced(self, job: JobRecord) -> bool:
        """Return whether the last `up` set out to repeat this result, but has not replaced it."""
        return job.id in self._earlier_starts

    def _unreplaced_results(self) -> list[tuple[JobRecord, RecordedStart]]:
        """Return the successes that the last `up` was to repeat but has left intact, as after an
        interrupted `up --stale`.  Each comes with the start in whose file it counts.
        """
        starts = starts_of_same_run(self._records, self._start)
        if len(starts) < 2:
            return []
        standing = reusable_jobs(starts, past_false_starts=True)
        tasks = standing.asked_again & tasks_of(self._start)
        found = {}
        for start in starts if tasks else ():
            # Take a success only if it is its task's last record in that start.  Appending it again
            # would otherwise hide the tries that followed it.
            for task, job in start.latest_job_records().items():
                if task in tasks and job is standing.records[task]:
                    found[task] = job, start
        return [*found.values()]

    def _start_of(self, job: JobRecord) -> RecordedStart:
        return self._earlier_starts.get(job.id, self._start)

    def _verdicts_with(self, changed: Mapping[str, JobRecord]) -> dict[str, Verdict]:
        """Return each job's verdict by its record's id, as if the `changed` records were stored."""
        return self._checker.staleness_by_record_id(
            replace(self._start, jobs={**self._jobs, **changed})
        )

    def _write(self, jobs: Sequence[JobRecord], warn: Callable[[str], object]) -> None:
        """Append each record to the file of the start in which it counts."""
        # The user may have taken long to confirm.  Writing would then undo a `cancel` or `accept`
        # from meanwhile, or go unnoticed by a new run.
        if is_superseded(self._folder) or not self._records.is_current():
            raise RequestRefused(
                "nothing was changed, because another command has changed the run's records "
                "meanwhile; repeat the command"
            )
        by_start: dict[str, tuple[RecordedStart, list[JobRecord]]] = {}
        for job in jobs:
            start = self._start_of(job)
            _, own = by_start.setdefault(start.record.id, (start, []))
            own.append(start.jobs[job.id].with_acceptances(job.made_from.accepted))
        for start, own in by_start.values():
            append_job_records(self._records, start, own, warn)

"""What every view shows about the end of a job.

`actors/reports/accounts.py` derives an account from a node's state, and a job's record stores it.
"""

from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.messages.lifecycle import Pruned
from cluster_reconciler.messages.records import JobRecord, Outcome


class JobAccount(Struct, frozen=True, kw_only=True, gc=False):
    """A job's outcome, with its cause and its files.  Paths are absolute, or empty if unknown."""

    outcome: Outcome
    """The outcome is "started" for as long as the job may still get a result."""
    cause: str = ""
    attempt: int = 0
    provider: str = ""
    """The provider of that attempt."""
    exit_code: int | None = None
    ended_at: datetime | None = None
    duration: timedelta | None = None
    cost: float | None = None
    outputs: str = ""
    """The folder that the outputs were fetched to.  A later run may have moved it."""
    fetch: str = ""
    """The id by which that folder is found after a move."""
    missing_outputs: tuple[str, ...] = ()
    unwritten_outputs: tuple[str, ...] = ()
    """The entries of `outputs` that exist, but to which the successful job has written no file."""
    checkpoint: str = ""
    checkpoint_at: datetime | None = None
    is_torn: bool = False
    pruned: Pruned | None = None

    @property
    def result(self) -> str | None:
        """Return the outcome if it is final, or None if the job is unfinished."""
        return None if self.outcome in {"started", "stopped"} else self.outcome


def job_summary_from_record(job: JobRecord, home: str) -> JobAccount:
    """Build the summary of a job's outcome from its stored record.  The record's paths are relative
    to the folder `home`.
    """
    is_undone = job.is_outdated and job.outcome == "failed"
    cause = job.pruned.text if job.pruned else job.cause
    return JobAccount(
        outcome="stopped" if is_undone else job.outcome,
        cause="" if is_undone else cause,
        attempt=job.attempt,
        provider=job.attempt_provider,
        exit_code=job.exit_code,
        ended_at=job.ended_at,
        duration=None if job.duration is None else timedelta(seconds=job.duration),
        cost=job.cost,
        outputs=job.outputs and f"{home}/{job.outputs}",
        fetch=job.fetch,
        missing_outputs=job.missing_outputs,
        unwritten_outputs=job.unwritten_outputs,
        checkpoint=job.checkpoint and f"{home}/{job.checkpoint}",
        checkpoint_at=job.checkpoint_at,
        is_torn=job.is_torn,
        pruned=job.pruned,
    )

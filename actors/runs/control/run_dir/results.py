"""Shows the accounts of jobs in the status of a run that is ending, has ended or was killed."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.jobs import job_nodes, with_job_counts
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.executors.support.durations import in_seconds
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key

Accounts = Mapping[TaskKey, JobAccount]
_LAST = datetime.max.replace(tzinfo=UTC)


def task_key_of(view: NodeView) -> TaskKey:
    """Return the key that identifies this node's task in the job records."""
    return task_key(view.group, view.node, view.values)


def with_job_outcome(view: NodeView, account: JobAccount | None) -> NodeView:
    """Return the node's status, updated with how its job ended and where its files are.

    `account` holds those facts.  If the job has not ended, only the fields about its files are
    updated.
    """
    if account is None:
        return view
    is_same_fetch = view.outputs and view.origin == account.fetch
    view = replace(
        view,
        # Keep the path in `view` if `view` and `account` describe the same fetch.  The folder may
        # have moved since `account` was written.
        outputs=view.outputs if is_same_fetch else account.outputs or None,
        origin=account.fetch or None,
        missing_outputs=account.missing_outputs,
        unwritten_outputs=account.unwritten_outputs,
        checkpoint=account.checkpoint or None,
        checkpoint_at=account.checkpoint_at,
        is_torn=account.is_torn,
    )
    # Do not let a recorded "stopped" overwrite the state "failed".  Release 0.5.0 recorded
    # "stopped" for a job whose failure was noticed only during the shutdown.
    is_missed = account.outcome == "stopped" and view.state == "failed"
    if account.outcome == "started" or is_missed:
        return view
    if account.provider and (view.attempt != account.attempt or not view.provider):
        view = replace(view, provider=account.provider)
    known_cost = view.cost if view.attempt == account.attempt else None
    failover = view.failover if account.outcome != "succeeded" else None
    return replace(
        view,
        failover=failover and failover.at_rest(),
        state=account.outcome,
        result=account.result,
        error=account.cause or None,
        pruned=account.pruned,
        attempt=account.attempt or view.attempt,
        exit_code=account.exit_code,
        duration=in_seconds(account.duration),
        cost=known_cost if account.cost is None else account.cost,
    )


def with_recorded_provider(view: NodeView, job: JobRecord | None) -> NodeView:
    """Return a finished job's status, with the provider taken from the job's record.

    A resumed run knows only the group's current provider, but the job may have run on another.
    """
    is_result = (
        job
        and job.is_succeeded_or_cancelled
        and (job.outcome, job.attempt) == (view.state, view.attempt)
    )
    return (
        replace(view, provider=job.attempt_provider)
        if job and is_result and job.attempt_provider
        else view
    )


def with_job_outcomes(status: RunStatus, accounts: Accounts) -> RunStatus:
    """Return a run's final status, with each job's outcome filled in and the totals recomputed.

    `accounts` maps each task to its outcome, the cause, and its files.
    """

    def apply_outcomes(views: Iterable[NodeView]) -> tuple[NodeView, ...]:
        """Return these node statuses, each updated with its job's outcome and files."""
        return tuple(with_job_outcome(view, accounts.get(task_key_of(view))) for view in views)

    status = replace(
        status, nodes=apply_outcomes(status.nodes), removed=apply_outcomes(status.removed)
    )
    jobs = job_nodes(status)
    return replace(
        status,
        run=with_job_counts(status.run, status.nodes, groups=status.groups),
        finished=all(job.state == job.result for job in jobs) if jobs else status.finished,
        failure=_first_failure(status, accounts),
    )


def _first_failure(status: RunStatus, accounts: Accounts) -> str | None:
    """Return the cause of the job that failed first, or else why some jobs were skipped."""

    def failure_sort_key(job: NodeView) -> tuple[bool, datetime, str]:
        """Return a sort key that puts first the job whose command failed earliest."""
        account = accounts.get(task_key_of(job))
        ended_at = account.ended_at if account else None
        # Sort failed jobs with exit code 0 last.  Their command succeeded at `ended_at`, and they
        # failed only later, when their outputs were lost.
        return job.exit_code == 0, ended_at or _LAST, job.node

    jobs = job_nodes(status)
    if failed := [job for job in jobs if job.result == "failed"]:
        first = min(failed, key=failure_sort_key)
        gangs = {group.group for group in status.groups if group.together}
        # Add no node name for a gang, because its error already names the failed member.
        return first.error if first.group in gangs else f"{first.node}: {first.error}"
    return next((status.failure or job.error for job in jobs if job.result == "skipped"), None)

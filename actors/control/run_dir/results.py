"""Shows the accounts of jobs in the status of a run that is ending, has ended or was killed."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import jobs_of, with_counts
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.executors.durations import in_seconds
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.records import TaskKey, task_key

Accounts = Mapping[TaskKey, JobAccount]
_LAST = datetime.max.replace(tzinfo=UTC)


def task_of(view: NodeView) -> TaskKey:
    """Return the key under which the job's record and account are found."""
    return task_key(view.group, view.node, view.values)


def with_account(view: NodeView, account: JobAccount | None) -> NodeView:
    """Return the node's status with what `account` says.

    An account without an end tells only about the node's files.
    """
    if account is None:
        return view
    is_same_fetch = view.outputs and view.origin == account.fetch
    view = replace(
        view,
        outputs=view.outputs if is_same_fetch else account.outputs or None,  # It may have moved.
        origin=account.fetch or None,
        missing_outputs=account.missing_outputs,
        unwritten_outputs=account.unwritten_outputs,
        checkpoint=account.checkpoint or None,
        checkpoint_at=account.checkpoint_at,
        is_torn=account.is_torn,
    )
    # The records of version 0.5.0 miss a failure that only the shutdown has found.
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


def with_accounts(status: RunStatus, accounts: Accounts) -> RunStatus:
    """Return the final status of a run, with these accounts of its jobs and the totals of all."""

    def shown(views: Iterable[NodeView]) -> tuple[NodeView, ...]:
        return tuple(with_account(view, accounts.get(task_of(view))) for view in views)

    status = replace(status, nodes=shown(status.nodes), removed=shown(status.removed))
    jobs = jobs_of(status)
    return replace(
        status,
        run=with_counts(status.run, status.nodes, groups=status.groups),
        finished=all(job.state == job.result for job in jobs) if jobs else status.finished,
        failure=_first_failure(status, accounts),
    )


def _first_failure(status: RunStatus, accounts: Accounts) -> str | None:
    """Return the cause of the job that failed first, or else why some jobs were skipped."""

    def order(job: NodeView) -> tuple[bool, datetime, str]:
        account = accounts.get(task_of(job))
        ended_at = account.ended_at if account else None
        # A job that has exited with 0 has failed only later, when its outputs were lost.
        return job.exit_code == 0, ended_at or _LAST, job.node

    jobs = jobs_of(status)
    if failed := [job for job in jobs if job.result == "failed"]:
        first = min(failed, key=order)
        gangs = {group.group for group in status.groups if group.together}
        # The cause of a gang's failure names the member.
        return first.error if first.group in gangs else f"{first.node}: {first.error}"
    return next((status.failure or job.error for job in jobs if job.result == "skipped"), None)

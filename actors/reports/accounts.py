"""Turns the state of a node into the account of its job.

This is the only such derivation.  A job's record stores the account, and the live status and the
events show it.
"""

from collections.abc import Collection
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.actors.reports.life_events import lost_outputs_text
from cluster_reconciler.actors.reports.reasons import short_failure_cause
from cluster_reconciler.decider import ExpandedShape, JobResult, Life, ManagedNode
from cluster_reconciler.decider.lives.results import Result, result_of, results_of
from cluster_reconciler.decider.state import lifecycle_of
from cluster_reconciler.messages import Fetched, LogicalNodeId, NotFetched
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.records import Outcome

_OUTCOMES: dict[JobResult, Outcome] = {
    JobResult.SUCCEEDED: "succeeded",
    JobResult.FAILED: "failed",
    JobResult.CANCELLED: "cancelled",
}


def summarize_job_outcome(node: ManagedNode, result: Result | None) -> JobAccount:
    """Summarize the node's command: its outcome, exit code, times and files."""
    life = node.life or Life()
    outcome = _OUTCOMES[result.outcome] if result else "started"
    if outcome == "cancelled" and life.result is JobResult.SUCCEEDED:
        # The job was cancelled while it waited to run again, so its old outputs are out of date.
        life = Life()
    missing = life.fetch.missing if type(life.fetch) is Fetched else ()
    unwritten: tuple[str, ...] = ()
    # Do not report unwritten outputs for a gang, in which often only one member writes.
    if outcome == "succeeded" and type(life.fetch) is Fetched and not lifecycle_of(node).together:
        unwritten = life.fetch.unwritten or ()
    return JobAccount(
        outcome=outcome,
        cause=_result_cause_text(result),
        attempt=node.attempt,
        provider=node.record.desired.provider,
        exit_code=life.exit_code,
        ended_at=life.end.at if life.end else None,
        duration=life.duration,
        outputs=life.outputs,
        fetch=life.outputs and life.origin,
        missing_outputs=missing and lifecycle_of(node).without_summary(missing),
        unwritten_outputs=unwritten,
        checkpoint=life.saved_to,
        checkpoint_at=life.saved_at,
        is_torn=life.is_torn,
        pruned=result.pruned if result else None,
    )


def job_accounts_at_shutdown(
    nodes: Collection[ManagedNode], desired: ExpandedShape, until: datetime
) -> dict[LogicalNodeId, JobAccount]:
    """Return each job's outcome, times and files, as they stand if the run ends now.

    `nodes` must have all members of each gang.  Failures after `until` are blamed on the shutdown.
    """
    results = results_of(nodes, desired, until)
    accounts = {}
    for node in nodes:
        name = node.record.logical_node_id
        result = results.get(name)
        if not (name in desired.nodes or name in desired.stopped):
            result = result or _removed_job_result(node)
        accounts[name] = summarize_job_outcome(
            node if result else without_earlier_success(node), result
        )
    return accounts


def without_earlier_success(node: ManagedNode) -> ManagedNode:
    """Return the node with any earlier success and its outputs cleared, as if it had not run."""
    return replace(node, life=Life()) if _has_final_success(node) else node


def _removed_job_result(node: ManagedNode) -> Result | None:
    """Return the result of a job that was removed from the shape, or None if it had not ended."""
    life = node.life
    if life and lifecycle_of(node).is_job and (life.result or _has_final_success(node)):
        return result_of(life)
    return None


def _has_final_success(node: ManagedNode) -> bool:
    """Return whether the command has succeeded and, in a gang, the joint result is decided too."""
    life = node.life or Life()
    return life.has_succeeded and (life.result is not None or not lifecycle_of(node).together)


def _result_cause_text(result: Result | None) -> str:
    """Describe why a job failed or was pruned, or return "" if the result has no cause."""
    if result and result.pruned:
        return result.pruned.text
    if result is None or result.cause is None:
        return ""
    if isinstance(result.cause, NotFetched):
        return lost_outputs_text(result.cause.reason)
    return short_failure_cause(result.cause)

"""Decides whether a job or a gang has succeeded.

A cycle records `result_to_record`, but only for a node that is wanted, and only after its stop.  A
drain or a kill may come before that, so the status, a drain and a stored run ask `results_of`,
which also reads the end of the command.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult, Life, LifePhase
from cluster_reconciler.decider.lives.groups import (
    GangStep,
    may_fetch_new_checkpoint,
    must_node_start_over,
)
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import ManagedNode, lifecycle_of
from cluster_reconciler.decider.tries import has_no_tries_left
from cluster_reconciler.messages import Fetched, LogicalNodeId, NodeGroupId, NotFetched
from cluster_reconciler.messages.lifecycle import Pruned


class Result(Struct, frozen=True, gc=False):
    """The final result of a job.  A success still turns into a failure if the job's outputs cannot
    be downloaded.
    """

    outcome: JobResult
    cause: str | NotFetched | None = None
    """The reason why the job's command has failed, or else why its outputs are lost."""
    pruned: Pruned | None = None


_SUCCESS = Result(JobResult.SUCCEEDED)
_GANG_RESULTS = {GangStep.SUCCEED: JobResult.SUCCEEDED, GangStep.FAIL: JobResult.FAILED}
_Member = tuple[ManagedNode, Life]


def result_to_record(
    node: ManagedNode, life: Life, step: GangStep, desired: ExpandedShape
) -> JobResult | None:
    """Return the final result of a job whose command has stopped, or None if there is none yet.

    There is none if the job will run again.  Nodes that run together succeed or fail as one, so
    their result depends only on `step`, the decision about their whole group.
    """
    if lifecycle_of(node).together:
        return _GANG_RESULTS.get(step)
    if life.has_succeeded:
        return JobResult.SUCCEEDED
    return (
        JobResult.FAILED
        if has_no_tries_left(node, life) and are_results_still_valid(node, desired)
        else None
    )


def results_of(
    nodes: Iterable[ManagedNode], desired: ExpandedShape, until: datetime
) -> dict[LogicalNodeId, Result]:
    """Return the final result of each finished job among `nodes`.

    Jobs that the user has removed, or that must run again, are left out.  Shutting down the cluster
    does not count as removing them.  A cancelled job is cancelled however its command has ended.

    `until` is when the shutdown began.  Later failures are left out, because the shutdown may have
    caused them.
    """
    concluded: list[_Member] = []
    cancelled: dict[LogicalNodeId, Result] = {}
    gangs: defaultdict[NodeGroupId, list[_Member]] = defaultdict(list)
    for node in nodes:
        if (life := node.life) is None:
            continue
        if desired.is_cancelled(name := node.record.logical_node_id):
            pruned = desired.shape.pruned.get(name)
            cancelled[name] = Result(JobResult.CANCELLED, result_of(life).cause, pruned)
        elif life.phase is LifePhase.CONCLUDED:
            concluded.append((node, life))
        elif not (lifecycle := lifecycle_of(node)).is_job:
            continue
        elif not lifecycle.together:
            concluded += _conclude_if_finished([(node, life)], desired, until)
        elif _is_still_in_group(node.record.logical_node_id, desired):
            gangs[node.record.group_id].append((node, life))
    for members in gangs.values():
        concluded += _conclude_if_finished(members, desired, until)
    return cancelled | {
        node.record.logical_node_id: result_of(life)
        for node, life in concluded
        if are_results_still_valid(node, desired)
    }


def result_of(life: Life) -> Result:
    """Return the result of one job node that is known to have finished, without regard to the rest
    of its gang.  Lost outputs count as a failure.
    """
    if life.result is JobResult.FAILED:
        return Result(JobResult.FAILED, life.verdict)
    if life.lacks:
        optional = "write it as a glob, or set `require_outputs = false` in a shape file"
        remedy = f"correct the command or that path; if the path is optional, {optional}"
        return Result(JobResult.FAILED, f"{lacking_outputs_text(life)}; {remedy}")
    return Result(JobResult.FAILED, life.fetch) if type(life.fetch) is NotFetched else _SUCCESS


def lacking_outputs_text(life: Life) -> str:
    """Say which required outputs a job that exited with 0 has not written."""
    names = ", ".join(life.lacks)
    if type(life.fetch) is Fetched and set(life.fetch.unwritten or ()).intersection(life.lacks):
        rule = "files from before the job or its last edit do not count"
        return f"exited with code 0 without writing to {names} ({rule})"
    return f"exited with code 0 without making {names}"


def _is_still_in_group(node_id: LogicalNodeId, desired: ExpandedShape) -> bool:
    """Return whether the node still belongs to its group, which may have been scaled down."""
    return node_id in desired.nodes or node_id in desired.stopped or not desired.shape.groups


def are_results_still_valid(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Return whether the node's results are still valid under the configuration `desired`.

    Removing the node or making it start over invalidates them.  Shutting down the cluster does not.
    """
    node_id = node.record.logical_node_id
    if spec := desired.nodes.get(node_id) or desired.stopped.get(node_id):
        return not must_node_start_over(node, spec, desired)
    return not desired.shape.groups


def _conclude_if_finished(
    members: Sequence[_Member], desired: ExpandedShape, until: datetime
) -> list[_Member]:
    """Decide whether a job has succeeded, or has failed with no tries left.

    `members` has a (node, command state) pair for the job's only node, or for each of its nodes if
    they run together.  Return those pairs with the result filled in, or [] if there is no final
    result yet.  Failures after the moment `until` are ignored.
    """
    first, life = members[0]
    is_gang = lifecycle_of(first).together
    is_whole = not is_gang or len(members) == life.size
    if is_whole and all(
        member_life.has_succeeded and member_life.number == life.number
        for _, member_life in members
    ):
        return _with_result(members, JobResult.SUCCEEDED, "")
    if _may_get_try_back(members):
        return []
    failures = []
    for node, member_life in members:
        end = member_life.end
        if end and end.result is JobResult.FAILED and end.at <= until:
            node_id = node.record.logical_node_id
            failures.append((end.at, node_id, end.reason, has_no_tries_left(node, member_life)))
    has_no_try_left = any(is_last for *_, is_last in failures)
    if not (has_no_try_left and all(are_results_still_valid(node, desired) for node, _ in members)):
        return []
    _, name, reason, _ = min(failures)
    verdict = f"{name} failed first: {reason}" if is_gang else reason
    return _with_result(members, JobResult.FAILED, verdict)


def _may_get_try_back(members: Sequence[_Member]) -> bool:
    """Return whether the job's failed try may turn out not to count against `retries`.

    It may if the job was preempted, and has a new checkpoint or may still fetch one.
    """
    lifecycle = lifecycle_of(members[0][0])
    if lifecycle.restart == "never" or not any(life.may_get_free_retry for _, life in members):
        return False
    return any(life.has_progress or may_fetch_new_checkpoint(node, life) for node, life in members)


def _with_result(members: Sequence[_Member], result: JobResult, verdict: str) -> list[_Member]:
    """Return a job's nodes with their final `result` set.  `verdict` is the cause of a failure."""
    lives = ((node, replace(life, result=result, verdict=verdict)) for node, life in members)
    return [(replace(node, life=life), life) for node, life in lives]

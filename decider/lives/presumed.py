"""Settles the results that a start has kept on the presumption that a repeat changes no file.

`up --stale` repeats a step without its later steps if it should give the same files again.  The
`Life` of each later job names those files, so the presumption survives a killed reconciler.  Until
it is settled, whatever follows such a job waits too, so that nothing runs twice.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult, Life
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts, must_node_start_over
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import ManagedNode, has_unfetched_outputs
from cluster_reconciler.messages import Fetched, LogicalNodeId

_Nodes = Mapping[LogicalNodeId, ManagedNode]


def reruns_expected_to_match(nodes: _Nodes) -> set[LogicalNodeId]:
    """Return the jobs that run again and are expected to reproduce their earlier outputs.

    Later jobs keep their results only if that expectation holds.
    """
    lives = (node.life for node in nodes.values() if node.life)
    return {LogicalNodeId(job) for life in lives for job, _ in life.presumes}


def is_rerun_decided(
    job: LogicalNodeId, nodes: _Nodes, desired: ExpandedShape, groups: GroupCounts
) -> bool:
    """Return whether the repeat of `job` has its final result, or will never get one."""
    spec = desired.nodes.get(job) or desired.stopped.get(job)
    if spec is None or desired.is_cancelled(job):
        return True
    group = spec.group_id
    if group in groups.skipped_groups(desired) and not groups.count(group, Condition.HAS_MACHINE):
        return True
    if groups.is_skipped_by_max_failures(job, group, desired):
        return True
    node = nodes.get(job)
    if node is None or node.life is None or node.life.result is None:
        return False
    return not (has_unfetched_outputs(node) or must_node_start_over(node, spec, desired))


def check_rerun_outputs(
    job: LogicalNodeId, nodes: _Nodes, desired: ExpandedShape
) -> Iterator[tuple[ManagedNode, bool]]:
    """Check whether the rerun of `job` has reproduced the outputs that later jobs have used.

    Yield each of those later nodes, and whether it must run again.
    If `job` has not succeeded, there are no other files, so the later results stay.
    """
    given = _result_id(nodes.get(job)) if job in desired.nodes else None
    for node in nodes.values():
        presumed = dict((node.life or Life()).presumes)
        if node.life is None or job not in presumed:
            continue
        is_wrong = given not in {None, presumed.pop(job)}
        life = replace(node.life, presumes=tuple(presumed.items()))
        if is_wrong:
            life = replace(life, is_overtaken=True, is_discarded=True)
        yield replace(node, life=life), is_wrong


def _result_id(node: ManagedNode | None) -> str | None:
    """Return the id of the job's outputs: "" if unknown, and None if the job has not succeeded."""
    if node is None or node.life is None or node.life.outcome is not JobResult.SUCCEEDED:
        return None
    if node.life.is_overtaken:
        # Ignore this old success.  The job's inputs have changed since, and its rerun was skipped.
        return None
    fetch = node.life.fetch
    if type(fetch) is Fetched and fetch.result_id:
        return fetch.result_id
    return ""

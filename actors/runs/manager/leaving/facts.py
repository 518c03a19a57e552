"""Collects what the rule for leaving needs from the providers and the nodes' status."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import timedelta

from cluster_reconciler.actors.reports.events import state_word
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runtime.monitors.spend import unattended_lifetime
from cluster_reconciler.actors.runtime.takeover.from_store import (
    finishes_jobs_unattended,
    unattended_time_of,
)
from cluster_reconciler.decider.leaving import (
    NodeProgress,
    UnattendedBehaviour,
    UnattendedMachineFate,
)
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.codes import FOR_CAPACITY, WaitKind
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.money import ALONE_MAX, Budget
from cluster_reconciler.messages.pools import group_of_pool
from cluster_reconciler.messages.shape import first_node

_CAPACITY_WAITS = FOR_CAPACITY | {
    WaitKind.AFTER,
    WaitKind.PARALLEL,
    WaitKind.BUDGET,
    WaitKind.PROVIDER,
}


def unattended_behaviour_of(
    group: RunNodeGroupSpec, provider: Provider, entry: ProviderEntry | None, budget: Budget | None
) -> UnattendedBehaviour:
    """Return how a group behaves without a reconciler.  `entry` is its provider's table, if any."""
    job, can = lifecycle_of(group), Capabilities.of(provider)
    kind = kind_of(entry.kind if entry else provider.kind)
    period = unattended_time_of(provider) or timedelta(0)
    finishes = job.is_job and finishes_jobs_unattended(provider)
    has_time = finishes or bool(job.is_job and job.time_limit and job.time_limit <= period)
    end = UnattendedMachineFate.KEEPS_FILES
    is_rented = bool(can.renting and can.is_paid)
    if is_rented:
        spec = first_node(group)
        end = (
            UnattendedMachineFate.BILLS
            if unattended_lifetime(provider, spec, budget) is None
            else UnattendedMachineFate.VANISHES
        )
        if alone := can.timers.left_alone(spec) if can.timers else None:
            has_time = alone.lets_finish
            if alone.keeps_disk:
                end = UnattendedMachineFate.STOPS
            elif finishes and alone.after >= ALONE_MAX:
                end = UnattendedMachineFate.WAITS
    elif can.lacks_shared_disk and finishes and job.outputs:
        end = UnattendedMachineFate.WAITS
    elif can.lacks_shared_disk or (kind.is_ephemeral and job.outputs and not finishes):
        end = UnattendedMachineFate.VANISHES
    has_total = budget is not None and budget.total is not None
    is_here = kind.runs_here(entry.settings if entry else {})
    return UnattendedBehaviour(
        job.is_job,
        None if has_time else period,
        end,
        bool(job.outputs),
        is_here,
        is_rented,
        may_end_sooner=has_total if is_rented else can.lacks_shared_disk,
    )


def active_nodes_with_progress(
    nodes: Sequence[NodeStatus],
) -> Iterator[tuple[NodeStatus, NodeProgress]]:
    """Yield each node that has work left or holds an unused machine, with how far it has come."""
    lent = {node.runs_on for node in nodes if not node.result}
    coming = Counter(
        group_of_pool(node.group)
        for node in nodes
        if node.is_pool and node.desired and node.node not in lent and not _lacks_capacity(node)
    )
    for node in nodes:
        state = state_word(node)
        if node.node in lent or node.result or state == "stopped":
            continue
        if state == "stopping":
            yield node, NodeProgress.UNWANTED
        elif node.is_pool or state == "finishing":
            # Skip a node without a machine, which has nothing left to fetch or remove.
            if node.lease_id is not None:
                yield node, NodeProgress.UNWANTED if node.is_pool else NodeProgress.ENDED
        elif state == "running" or (node.starts_alone and node.wait_kind != WaitKind.NEVER_STARTS):
            yield node, NodeProgress.BEGUN
        elif node.wait_kind is WaitKind.POOL:
            coming[node.group] -= 1
            yield node, NodeProgress.IN_LINE if coming[node.group] < 0 else NodeProgress.STARTING
        else:
            yield node, NodeProgress.IN_LINE if _lacks_capacity(node) else NodeProgress.STARTING


def _lacks_capacity(node: NodeStatus) -> bool:
    """Return whether the node is waiting its turn for a machine, or has failed to get one."""
    return node.wait_kind in _CAPACITY_WAITS or (
        node.lease_id is None and node.last_error is not None
    )

"""Decides what follows at once from a report, from a task's turn, or from a suspended process."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.folding.observe import fold
from cluster_reconciler.decider.lives import rentals
from cluster_reconciler.decider.lives.backlog import without_standstill
from cluster_reconciler.decider.lives.pools import after_task_change, cost_of_turn, machine_of
from cluster_reconciler.decider.notices import PinReleased, PoolEnlarged
from cluster_reconciler.decider.revision import (
    UNCHANGED,
    NodeRevision,
    Revision,
    ShapeOffer,
    Situation,
    offering,
)
from cluster_reconciler.decider.standstill import after_standstill
from cluster_reconciler.decider.state import ManagedNode, assignment_of, is_spoiled, life_of
from cluster_reconciler.messages import LogicalNodeId, NodeObservation


def fold_fairly(situation: Situation, node: ManagedNode, news: NodeObservation) -> ManagedNode:
    """Return the node with the report folded in.  A rental that was lost unused costs it no try."""
    folded = fold(node, news, situation.now, situation.retry)
    if situation.state.rules.excuses_rentals:
        return rentals.without_lost_try(node, folded)
    return folded


def strand(situation: Situation, job: LogicalNodeId, news: NodeObservation) -> Revision:
    """Let the queued tasks go on if `news` shows that the job's stopped machine stays off."""
    state = situation.state
    if not state.rules.excuses_rentals:
        return UNCHANGED
    stranded = rentals.newly_stranded(state.nodes[job], news, state, situation.now)
    if not stranded:
        return UNCHANGED
    nodes = [NodeRevision(node) for node in stranded]
    group = state.nodes[job].record.group_id
    after = situation.with_nodes(stranded)
    larger = rentals.with_larger_pool(group, after.state, after.desired)
    if larger is None:
        return Revision(nodes=nodes)
    return Revision(nodes=nodes, offer=ShapeOffer(larger, [PoolEnlarged(group)]))


def release_pin(situation: Situation, job: LogicalNodeId) -> Revision:
    """Give a pinned job the latest settings if its failure makes it start over."""
    desired = situation.desired
    is_owed_a_rerun = life_of(situation.state.nodes[job]).is_owed_a_rerun
    if is_owed_a_rerun and job in desired.shape.pinned_groups():
        return offering(desired, PinReleased(job))  # Each offer has its pins judged anew.
    return UNCHANGED


def count_turn(situation: Situation, old: ManagedNode, task: ManagedNode) -> Revision:
    """Update a reused machine as a task arrives or leaves, and charge the task for its stay.

    `old` and `task` are the task before and after its latest change.
    """
    state = situation.state
    task_id = task.record.logical_node_id
    was_placed = assignment_of(old) is not None
    is_placed = assignment_of(task) is not None
    if not (was_placed or is_placed):
        return UNCHANGED
    machine = machine_of(task if is_placed else old, state)
    if machine is None:
        return UNCHANGED
    if was_placed != is_placed:
        machine, cost = after_task_change(machine, task, situation.now)
        if state.rules.excuses_rentals:  # The machine was usable, which ends a series of bad ones.
            machine = replace(machine, failed_rentals=0)
        return Revision(nodes=[NodeRevision(machine)], costs=[(task_id, cost)])
    if is_spoiled(task) and not is_spoiled(old):
        # The machine and its bill will be gone when the task leaves.
        return Revision(costs=[(task_id, cost_of_turn(machine, situation.now))])
    return UNCHANGED


def excuse_standstill(situation: Situation, span: timedelta) -> Revision:
    """Take the time for which the reconciler was suspended out of all waits."""
    state = situation.state
    backlogs = {job: without_standstill(old, span) for job, old in state.backlogs.items()}
    nodes = [NodeRevision(after_standstill(node, span)) for node in state.nodes.values()]
    return Revision(state=replace(state, backlogs=backlogs), nodes=nodes)

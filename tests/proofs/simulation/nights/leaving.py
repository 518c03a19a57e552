"""Holds the answer to "what happens if I leave now?" against what the absence then brings."""

from contextlib import contextmanager

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.runs.manager.leaving_answer import group_by_unattended_outcome
from cluster_reconciler.decider.leaving import (
    SafeToLeave,
    UnattendedBehaviour,
    UnattendedFate,
    UnattendedMachineFate,
)
from cluster_reconciler.executors.providers.remote.machines.timers import RESULT_S
from cluster_reconciler.messages.conflicts import lifecycle_of
from tests.proofs.simulation.nights.provider import LEFT_ALONE, LOST_AFTER_S, ORPHAN_S
from tests.proofs.simulation.stored import UNATTENDED


@contextmanager
def checked_answer(world):
    """Ask before the absence in the block, and compare afterwards."""
    nodes, began = dict(world.cluster.state.nodes), world.now
    terms = {
        group.group_id: dict.fromkeys(group.provider_names, _terms(world, group))
        for group in world.cluster.desired.groups
    }
    asked = [
        (identity, nodes[name], case.outlook, _command(world, identity))
        for case in group_by_unattended_outcome(world.cluster.status().nodes, terms, nodes)
        for name in case.names
        if name in nodes and (identity := world.identity(name)) in world.live
        # What the user has just ordered away has no promise.
        if nodes[name].life and nodes[name].intent is msg.NodeIntent.ACTIVE
    ]
    yield
    for identity, node, outlook, before in asked:
        world.laws.seen[f"answer: {outlook.fate.name.lower()}"] += 1
        faults = _faults(world, identity, node, outlook, before, began)
        world.laws.broken += [f"the answer on leaving is wrong: {identity} {x}" for x in faults]


def _terms(world, group):
    job = lifecycle_of(group)
    if world.life.finishes and job.is_job:
        return UnattendedBehaviour(True, None, UnattendedMachineFate.STOPS, bool(job.outputs))
    return UnattendedBehaviour(
        job.is_job, UNATTENDED, UnattendedMachineFate.VANISHES, bool(job.outputs)
    )


def _command(world, identity):
    life = world.provider.lives._latest.get(identity)
    return None if life is None or life.session.life.is_setup else life


def _faults(world, identity, node, outlook, before, began):
    # A machine that is gone has no record of its command.
    life, machine = _command(world, identity) or before, world.provider.machines[identity]
    away, is_there = (world.now - began).total_seconds(), identity in world.live
    if outlook.fate is UnattendedFate.WAITS:
        if life is not before and node.pending is None:
            yield "has started"
        if outlook.safe is SafeToLeave.NOW:
            yield "waits, although leaving was safe"
        return
    if outlook.fate is UnattendedFate.KEEPS_MACHINE:
        return
    if life is None:
        yield from ["has never begun"] * (node.life.end is None)
        return
    # An end that was drawn when the command began may be ORPHANED too, whether or not anybody left.
    is_cut = life.end and life.end.reason == LEFT_ALONE and life.ended_at > began
    if outlook.fate is UnattendedFate.FINISHES and is_cut and node.life.end is None:
        yield "was stopped"
    if outlook.fate is UnattendedFate.STOPPED and is_there and life.end is None and away > ORPHAN_S:
        yield "still runs"
    has_outputs = life.session.boot.lifecycle.outputs
    if machine.has_timed_out and has_outputs and not outlook.loses_outputs:
        yield "has lost its outputs"
    idle = min(away, (world.now - life.ended_at).total_seconds()) if life.end else 0
    if is_there and not machine.is_stopped and idle > 2 * max(RESULT_S, LOST_AFTER_S):
        yield "still bills"

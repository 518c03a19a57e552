"""Once the faults stop, every job gets its result and only services keep a machine. Then the cluster
is drained, and nothing may be left."""

from cluster_reconciler.actors.reports.events import state_word
from cluster_reconciler.messages import Drain, OrderNodes
from cluster_reconciler.messages.addresses import address_references_in, group_of
from tests.kits.internals import attempt_count
from tests.proofs.simulation.jobs.schedule import is_job
from tests.proofs.simulation.liveness import Found, stop_faults
from tests.proofs.simulation.world import LATE

BOUND = 3 * 3600.0
"""Seconds. It allows for an attach, a join and a backoff of ten minutes each, several times over."""
FINISHED = "every job has a result or is skipped, and a drain leaves nothing"
DRAINED = "drained: nothing is left"


def show(world):
    """Raises AssertionError."""
    stop_faults(world)
    world.settle()
    begun, claim = world.now, DRAINED if world.drained else FINISHED
    if not world.drained:
        if paused := world.wanted.shape.paused():
            world.cluster.tell(OrderNodes("start", tuple(paused)))
        _wait(world, _unfinished)
        world.cluster.tell(Drain())
    return Found(claim, (await_the_end(world) - begun).total_seconds(), 2 * BOUND)


def await_the_end(world):
    """Of a drain.  Returns when it came."""
    _wait(world, _left)
    ended_at = world.now
    world.run(max(LATE))
    assert not _left(world), f"after the end: {_left(world)}"
    world.check_trace()
    return ended_at


def _wait(world, what_lacks):
    begun = world.now
    world.settle()
    while lacks := what_lacks(world):
        is_in_time = (world.now - begun).total_seconds() <= BOUND
        assert is_in_time, f"{lacks}, long after the faults: {_shown(world)}"
        world.run_to_next()


def _shown(world):
    nodes = world.cluster.status().nodes
    return "; ".join(f"{node.node} is {state_word(node)} ({node.waits_for})" for node in nodes)


def _left(world):
    if world.live or world.cluster.state.nodes:
        return f"left are {sorted({one.node for one in world.live} | {*world.cluster.state.nodes})}"
    return f"the executors remember {n} attempts" if (n := attempt_count(world.executors)) else ""


def _unfinished(world):
    groups, live = world.cluster.desired.groups, world.live
    if any(
        is_job(group) and group_of(one.node) == group.group_id for group in groups for one in live
    ):
        return "a job has a machine"
    status = world.cluster.status()
    nodes = {node.node: node for node in status.nodes}
    running = {life.identity for life in world.provider.lives.running}
    hopeless, serving = set(), set()
    for group in groups:
        named = {group_of(node) for _, node in address_references_in(group.boot.env)}
        is_skipped = bool(hopeless & {*group.after, *named})
        machines = world.wanted.members[group.pool.group_id] if group.pool else ()
        if machines and all(name in nodes and nodes[name].result == "failed" for name in machines):
            is_skipped = True
        words = {f"{group.group_id}-{index}" for index in range(group.count)}
        words = {name: state_word(nodes[name]) if name in nodes else "" for name in words}
        if is_skipped or "failed" in words.values() or {*words.values()} == {"cancelled"}:
            hopeless.add(group.group_id)
        for name, word in words.items():
            if name in world.wanted.shape.cancelled:
                if word != "cancelled":
                    return f"{name} is not shown as cancelled"
            elif is_job(group):
                if word not in ("succeeded", "failed") and not (is_skipped and word == "skipped"):
                    return f"{name} has no result"
            elif name in world.ready and (identity := world.identity(name)) in live:
                if group.boot.lifecycle is not None and identity not in running:
                    return f"{name} is ready, and nothing runs on it"
                serving.add(identity)
            elif not is_skipped:
                return f"{name} does not serve"
    if idle := {one.node for one in live - serving if group_of(one.node) not in hopeless}:
        return f"{sorted(idle)} hold a machine for nothing"
    has_jobs = any(is_job(group) and group.count for group in groups)
    return "" if status.finished == has_jobs else f"finished is {status.finished}"

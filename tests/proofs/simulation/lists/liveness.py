"""Requires every task to end, while broken providers stay broken and full ones stay full."""

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.reports.events import state_word
from tests.proofs.simulation.jobs.liveness import await_the_end
from tests.proofs.simulation.lists.facts import tasks_of
from tests.proofs.simulation.lists.schedule import Flaw, Role
from tests.proofs.simulation.liveness import Found

BOUND = 2 * 3600.0
ENDED = "every task ends"
OUT_OF_MONEY = "every task ends that has a free provider"
NO_MACHINES = "some job has no provider that creates machines"


def show(world):
    """Raises AssertionError."""
    begun = world.now
    while left := _unfinished(world):
        if not all(_give_room(world, group) for group in left):
            world.run(200)
            claim = NO_MACHINES
            break
        is_in_time = (world.now - begun).total_seconds() <= BOUND
        assert is_in_time, f"tasks never end: {_shown(world)}"
        world.run_to_next()
    else:
        claim = OUT_OF_MONEY if world.laws.money.is_spent else ENDED
        _check_results(world)
    seconds = (world.now - begun).total_seconds()
    world.faults.on = False
    for provider in world.providers:
        provider.off_until = world.now
    world.cluster.tell(msg.Drain())
    await_the_end(world)
    return Found(claim, seconds, BOUND)


def _affordable(world, group):
    providers = [world.named[name] for name in group.provider_names]
    is_spent = world.laws.money.is_spent
    return [one for one in providers if not (is_spent and one.site.role is Role.PAID)]


def _give_room(world, group):
    """Give one of the group's providers lasting room.  Return False if none creates machines."""
    providers = _affordable(world, group)
    working = [one for one in providers if one.site.flaw is None]
    able = working or [one for one in providers if one.site.flaw is Flaw.JOBS_FAIL]
    if able and not any(one.room for one in able):
        world.chance.pick(f"{group.group_id}/lasting room", able).resize(1)
    return bool(able)


def _unfinished(world):
    """Return the groups with a task that can still end."""
    hopeless = set()
    left = []
    for name, group in world.laws.groups.items():
        results = [world.laws.tasks[task].result for task in tasks_of(group)]
        is_barred = hopeless & {*group.after} or not _affordable(world, group)
        if "failed" in results or (is_barred and not all(results)):
            hopeless.add(name)
        if not is_barred and not all(results):
            left.append(group)
    return left


def _check_results(world):
    world.run_until(lambda: not world.live, within=BOUND)
    world.run_until(lambda: world.driver.draining or world.cluster.status().finished, within=BOUND)
    names = (name for group in world.laws.groups.values() for name in tasks_of(group))
    tasks = {name: world.laws.tasks[name] for name in names}
    is_all_done = all(task.result for task in tasks.values())
    assert not (is_all_done and world.driver.draining), "the budget stops a run that has finished"
    for name, task in tasks.items():
        assert (task.result == "succeeded") == bool(task.outputs), f"{name} is {task.result}"
        if task.result == "failed":
            _check_blame(world, task)


def _check_blame(world, task):
    """A task that may be repeated does not fail by one broken provider alone while another works."""
    first, *others = (stay for stay in task.stays if stay.has_begun)
    group = world.laws.groups[first.group.group_id]
    is_blameless = first.provider.site.flaw and all(s.provider is first.provider for s in others)
    lasts = (world.laws.tasks[name] for name in tasks_of(group))
    proven = {one.stays[-1].provider for one in lasts if one.has_succeeded}
    has_way_out = group.boot.lifecycle.retries and proven & {*_affordable(world, group)}
    assert not (is_blameless and has_way_out), f"{first} has failed by a broken provider alone"


def _shown(world):
    nodes = world.cluster.status().nodes
    return "; ".join(f"{node.node} is {state_word(node)} ({node.waits_for})" for node in nodes)

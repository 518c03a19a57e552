"""Requires every task to end, while broken providers stay broken and full ones stay full."""

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.reports.events import state_word
from tests.proofs.simulation.jobs.liveness import await_the_end
from tests.proofs.simulation.lists.facts import tasks_of
from tests.proofs.simulation.lists.schedule import Flaw
from tests.proofs.simulation.liveness import Found

BOUND = 2 * 3600.0
QUEUE_TIME = 200.0
"""After how many seconds a scheduler serves a task that has no reason to leave its queue."""
LATE = 2400.0
"""After how many seconds a proven provider gets room, if its job has set another one aside."""
STRIKES = 3
ENDED = "every task ends"
OUT_OF_MONEY = "every task ends that has a free provider"
NO_MACHINES = "some job has no provider that creates machines"
_GIVE_MACHINES = Flaw.JOBS_FAIL, Flaw.OMITS_OUTPUTS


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
        _serve_queues(world, begun)
        if (world.now - begun).total_seconds() >= LATE:
            for group in left:
                _relieve_failing_providers(world, group)
        assert world.run_to_next(), f"tasks never end: {_shown(world)}"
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


def _give_room(world, group):
    """Give one of the group's providers lasting room.  Return False if none creates machines."""
    providers = world.laws.affordable(group)
    working = [one for one in providers if one.site.flaw is None]
    able = working or [one for one in providers if one.site.flaw in _GIVE_MACHINES]
    if able and not any(one.room for one in able):
        world.chance.pick(f"{group.group_id}/lasting room", able).resize(1)
    return bool(able)


def _serve_queues(world, begun):
    """A task that rightly keeps its place depends on its scheduler, so that gets room at last."""
    for stay in world.laws.stays.values():
        if stay.provider.room or not stay.is_queued:
            continue
        waited = (world.now - max(begun, stay.asked_at)).total_seconds()
        if waited >= QUEUE_TIME and not world.laws.queues.must_leave(stay):
            stay.provider.resize(1)


def _relieve_failing_providers(world, group):
    """The pauses of a failing provider double, so the job depends on one that has had a success."""
    providers = world.laws.affordable(group)
    stays = (world.laws.stays_of(group, provider.kind) for provider in providers)
    failed = ({stay.identity.node for stay in there if stay.has_failed} for there in stays)
    if all(len(tasks) < STRIKES for tasks in failed):
        return
    for provider in providers:
        if not provider.room and world.laws.failover.has_success(group, provider.kind):
            provider.has_late_room = True
            provider.resize(1)


def _unfinished(world):
    """Return the groups with a task that can still end."""
    hopeless = set()
    left = []
    for name, group in world.laws.groups.items():
        results = [world.laws.tasks[task].result for task in tasks_of(group)]
        is_barred = hopeless & {*group.after} or not world.laws.affordable(group)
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
    for group in world.laws.groups.values():
        world.laws.failover.check_end(group)


def _shown(world):
    nodes = world.cluster.status().nodes
    return "; ".join(f"{node.node} is {state_word(node)} ({node.waits_for})" for node in nodes)

"""One case: a scenario's life with faults planted in it, and what is demanded of it.

The life without faults shows what a scenario needs. A fault that happened may cost what it was
granted, and nothing else.
"""

from collections import defaultdict
from functools import cache
from itertools import groupby, pairwise

from msgspec import Struct

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.cluster import DEFAULT_START
from cluster_reconciler.messages import OperationKind
from tests.kits.driver.planning_counts import Compared, compared_by, planning_of
from tests.kits.internals import attempt_count
from tests.proofs.common import stays_silent
from tests.proofs.dispatch_points.planting import Fault
from tests.proofs.dispatch_points.scenarios import SCENARIOS
from tests.proofs.dispatch_points.world import POLICY, TICK, Point, total

HOUR = 3600.0


class Plant(Struct, frozen=True):
    """A fault, and the dispatch point at which it is planted."""

    point: Point
    fault: Fault


class Needs(Struct, frozen=True):
    points: tuple[Point, ...]
    attempts: dict[str, int]
    machines: dict[str, int]
    failed: int
    retries: int
    times: tuple[float, ...]
    course: dict[str, list]
    """What each node was told to do."""
    struck: int
    compared: Compared


def live(name, plants=()):
    """Live it to its end. Raises AssertionError when something breaks, leaks, is made twice, never
    converges, or costs more than it may."""
    scenario, base = SCENARIOS[name], bare(name) if plants else None
    world = scenario.make()
    world.crowded = len(plants) > 1
    if plants:
        world.allowed = lambda nth: _allowed(world, base, nth)
    for plant in plants:
        plant.fault.plant(world, plant.point, *plant.fault.values)
    try:
        for move in scenario.moves:
            move(world)
            _costs_no_more(world, base)
        while world._planned:
            world.run_to_next()
        world.converge()
        stays_silent(world, HOUR, TICK)
        _costs_no_more(world, base)
        _nothing_is_left(world)
        needs = _needs(world)
        if plants and all(plant.fault.same_course for plant in plants):
            _same_course(needs.course, base.course, delayed=any(g.seconds for g in world.granted))
    except Exception as failure:
        for event in world.cluster.events:
            seconds = (event.at - DEFAULT_START).total_seconds()
            failure.add_note(f"{seconds:9.3f} s  {event.kind} {event.node or ''}  {event.text}")
        raise
    return needs


@cache
def bare(name):
    """What the scenario needs without any fault."""
    return live(name)


def _told(world, kind):
    return [event for event in world.cluster.events if event.kind is kind]


def _needs(world):
    return Needs(
        points=tuple(world.points),
        attempts={node: len(attempts) for node, attempts in world.attempts.items()},
        machines={node: world.machines(node) for node in world.attempts},
        failed=len(_told(world, EventKind.FAILED)),
        retries=len(_told(world, EventKind.RETRY)),
        times=tuple(world.times),
        course=_course(world.points),
        struck=world.struck,
        compared=compared_by(planning_of(world.cluster)),
    )


def _course(points):
    """Attempts are counted anew for each node."""
    course, attempts = defaultdict(list), defaultdict(dict)
    for point in points:
        seen = attempts[point.effect.node]
        number = seen.setdefault(point.effect.operation.attempt, len(seen) + 1)
        course[point.effect.node].append((number, point.kind, point.adopt_only))
    return course


def _same_course(course, without, *, delayed):
    """`delayed`: how often something is asked again depends on the time that passes."""
    if delayed:
        course, without = (
            {node: [step for step, _ in groupby(steps)] for node, steps in one.items()}
            for one in (course, without)
        )
    assert course == without, f"another course: {course}, without the fault: {without}"


def _allowed(world, base, nth):
    """Seconds until a convergence: what it takes without faults, what the faults were granted, all of
    it again for each attempt more, and the backoff of so many failures in a row."""
    granted = total(world.granted)
    failures = base.failed + base.retries + granted.failed + granted.retries
    longest = POLICY.max_delay.total_seconds()
    backoff = sum(min(longest, 2.0**failure) for failure in range(failures))
    own = base.times[nth] if nth < len(base.times) else 0.0
    again = granted.attempts * (sum(base.times) + world.waits)
    allowed = own + again + backoff + granted.seconds
    # After each "still there", the wait is a quarter of the time that the destroy has taken.
    for steps in base.course.values():
        for step, following in pairwise(steps):
            if step == following and step[1] is OperationKind.DESTROY_LEASE:
                allowed += min(allowed / 4, longest)
    return allowed


def _costs_no_more(world, base):
    """Not one attempt, machine, failure or retry more than is granted."""
    if base is None:
        return
    granted = total(world.granted)
    for node, seen in world.attempts.items():
        most = max(1, base.attempts.get(node, 0)) + granted.attempts
        assert len(seen) <= most, f"{node} has used {len(seen)} attempts, at most {most} by rule"
        most, made = max(1, base.machines.get(node, 0)) + granted.machines, world.machines(node)
        assert made <= most, f"{node} has used {made} machines, at most {most} by rule"
    failed, retries = base.failed + granted.failed, base.retries + granted.retries
    for kind, most in ((EventKind.FAILED, failed), (EventKind.RETRY, retries)):
        told = _told(world, kind)
        assert len(told) <= most, f"{len(told)} events say {kind}, at most {most} by rule: {told}"
    if not failed + retries:
        nodes = world.cluster.status().nodes
        blamed = [node for node in nodes if node.last_error or node.last_failure]
        assert not blamed, f"status speaks of failures: {blamed}"


def _nothing_is_left(world):
    """There is a machine and a memory for each wanted node, and nothing else."""
    wanted = set(world.cluster.desired.expand())
    assert world.ready == wanted, f"ready are {world.ready}, wanted {wanted}"
    owned = {world.identity(node) for node in wanted}
    assert world.live == owned, f"there are machines {world.live}, wanted are {owned}"
    kept = attempt_count(world.executors)
    assert kept == len(wanted), f"{kept} attempts are remembered, {len(wanted)} nodes are wanted"
    assert not world.executors.running, f"still running: {world.executors.running}"

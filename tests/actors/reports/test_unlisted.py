"""A query costs the driver the same in a sweep of any size, and a short status loses no task."""

import sys
from concurrent.futures import Future

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import Asked, StatusQuery
from cluster_reconciler.actors.reports import unlisted
from cluster_reconciler.actors.reports.events import state_word
from cluster_reconciler.actors.runs.manager.status_view import describe_node_counts
from cluster_reconciler.messages import OrderNodes
from tests.kits.decider.lives_kit import World, job

pytestmark = pytest.mark.usefixtures("quiet_log")


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    monkeypatch.setattr(unlisted, "ALIKE_MAX", 3)


def sweep(count, done, **keys):
    """Return a sweep in which `done` tasks have succeeded, and a step that waits for it."""
    world = World(
        job(count=count, parallel=2, restart="never", **keys), job("next", count, after=("g",))
    )
    if "setup" in keys:
        world.exit(*world.running)
    for number in range(done):
        world.exit(f"g-{number}")
    return world


def calls_of(work):
    """Return the number of Python functions that `work` calls, and its result."""
    events, profiler = [], sys.getprofile()
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        result = work()
    finally:
        sys.setprofile(profiler)
    return events.count("call"), result


def asked(world, query):
    """Return the driver's calls for a query, and its answer."""
    world.cluster.tell(Asked(query, reply := Future()))
    return calls_of(world.cluster.step)[0], reply.result(0)


@pytest.mark.slow
@pytest.mark.parametrize("query", [StatusQuery(), StatusQuery(("g-0", "next-9"))])
def test_the_drivers_calls_for_a_query_do_not_grow_with_the_sweep(query):
    few, many = (asked(sweep(count, done), query)[0] for count, done in [(20, 5), (60, 12)])

    assert many <= few + 5


def test_a_query_before_the_first_cycle_of_a_new_shape_leaves_the_counting_to_the_asker():
    world = sweep(20, 5)
    usual, _ = asked(world, StatusQuery())
    world.cluster.tell(OrderNodes("stop", ("g-9",)))
    world.cluster.tell(Asked(StatusQuery(), reply := Future()))
    world.cluster.step()

    calls, _ = calls_of(world.cluster.step)

    assert calls <= usual and reply.result(0).status() == world.status()


@pytest.mark.slow
def test_a_short_status_calls_nothing_for_a_task_that_it_does_not_list():
    def calls(count, done):
        _, moment = asked(sweep(count, done), StatusQuery())
        return calls_of(lambda: moment.status(moment.choose_tasks_to_omit(2)))[0]

    assert calls(60, 12) <= calls(20, 5) + 5


def test_a_moment_stays_as_it_was_while_the_sweep_goes_on():
    world = sweep(8, 2)
    before, (_, moment) = world.status(), asked(world, StatusQuery())

    world.exit("g-2")
    world.exit("g-3", code=1)

    assert moment.status() == before != world.status()


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"reuse": True, "setup": "install"}])
@pytest.mark.parametrize("code", [0, 1])
def test_a_short_status_differs_from_the_whole_only_by_tasks_like_a_listed_one(code, keys):
    world = sweep(20, 6, **keys)
    world.exit("g-6", code=code)
    world.order("cancel", "g-17")
    world.order("stop", "g-1", "g-18")
    whole, (_, moment) = world.status(), asked(world, StatusQuery())

    tasks = moment.choose_tasks_to_omit(2)
    short = moment.status(tasks)

    like = {name: example for example, names in tasks.items() for name in names}
    assert short == replace(whole, nodes=tuple(n for n in whole.nodes if n.node not in like))
    assert describe_node_counts(short, tasks) == describe_node_counts(whole)
    seen = {n.node: (state_word(n), n.waits_for, n.verdict) for n in whole.nodes}
    assert all(seen[name] == seen[example] for name, example in like.items())
    assert {seen[name][0] for name in like} == {"succeeded", "queued", *["skipped"] * code}

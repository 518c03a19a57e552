"""A task gives up its place in a scheduler's queue only for room that was seen."""

import pytest

from cluster_reconciler.messages import Room, RoomSeen
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.decider.unfit_providers import minutes_to_start, sell_out

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def orders_at(world, provider):
    return len(world.at[provider]._order)


def after_a_vain_visit():
    world = Several(sweep(1, entry("batch", 1), entry("spot", 1)))
    sell_out(world.at["spot"], shows=Room.FREE)
    world.run(300)
    return world


@pytest.mark.parametrize(
    ("others", "world", "minutes"),
    [
        ([entry("spot", 1, wait=120)], {}, 5),
        (["lab"], {}, 5),
        ([], {"first": ["desk"]}, 5),
        ([], {"first": [entry("spot", 1)], "shows": Room.UNKNOWN}, 5),
        ([entry("spot", 1)], {"shows": Room.UNKNOWN}, 6),
        ([entry("spot", 1)], {"shows": Room.FREE}, 6),
        ([entry("grid", 1)], {}, 7.5),
    ],
    ids=[
        "a sold-out cloud",
        "a busy host",
        "a busy GPU first",
        "a cloud that has refused it",
        "a cloud that shows no room",
        "offers that cannot be rented",
        "a second queue",
    ],
)
def test_full_entries_cost_a_queued_job_at_most_one_visit(others, world, minutes):
    assert round(minutes_to_start(*others, queue_s=300, **world), 1) == minutes


def test_only_the_youngest_task_leaves_for_one_free_machine():
    world = Several(sweep(3, entry("batch", 3), "desk"), desk=1)

    world.run(200)

    assert (world.on("desk"), orders_at(world, "batch")) == (["g-2"], 3)


def test_a_task_goes_back_to_the_machine_that_has_refused_it_once_that_is_free():
    world = Several(sweep(1, "desk", entry("batch", 1)))
    world.run(200)

    world.at["desk"].slots = 1
    world.run(20)

    assert world.on("desk") == ["g-0"]


def test_one_bad_row_keeps_no_queued_task_from_a_free_machine():
    world = Several(sweep(2, entry("desk", 1), entry("batch", 1), retries=0), desk=1)
    world.run(1)

    world.exit("g-0", code=1)
    world.run(60)

    assert world.on("desk") == ["g-1"]


@pytest.mark.parametrize(("key", "rented"), [(False, []), (True, ["g-3"])])
def test_after_only_failures_a_queue_is_left_for_no_broken_entry_and_rents_only_with_the_key(
    key, rented
):
    entries = entry("desk", 3), entry("batch", 1), entry("spot", 1, wait=100, failover=key)
    world = Several(sweep(4, *entries, retries=0), desk=3)
    world.run(1)

    world.exit(*world.on("desk"), code=1)
    world.run(200)

    assert (world.on("desk"), world.on("spot"), orders_at(world, "batch")) == ([], rented, 1)


def test_a_takeover_leaves_no_queue_before_it_has_looked():
    world = Several(sweep(1, entry("batch", 1), "lab"))
    world.run(200)

    world.take_over(down=600)
    world.run(200)
    assert orders_at(world, "batch") == 1
    world.at["lab"].slots = 1
    world.run(20)

    assert world.on("lab") == ["g-0"]


@pytest.mark.parametrize(
    ("entries", "shows"),
    [("batch spot", Room.FREE), ("spot batch", Room.UNKNOWN), ("batch grid", Room.FULL)],
)
def test_a_takeover_remembers_where_a_task_has_got_no_machine(entries, shows):
    world = Several(sweep(1, *(entry(name, 1) for name in entries.split())))
    sell_out(world.at["spot"], shows)
    world.run(300)
    orders = orders_at(world, "batch")

    world.take_over(down=10)
    world.run(300)

    assert orders_at(world, "batch") == orders


def test_an_entry_is_not_watched_while_it_is_closed():
    world = Several(sweep(1, entry("batch", 1), entry("lab", wait=100)))
    world.run(99)

    world.cluster.tell(RoomSeen("g", "lab", Room.FREE))
    world.settle()
    assert (world.backlog.watched, world.backlog.seen) == ({}, {})
    world.run(2)

    assert (world.backlog.watched, world.backlog.seen) == ({"lab": "g-0"}, {"lab": Room.FULL})


def test_an_entry_that_was_visited_in_vain_is_asked_again_once_the_user_resumes_it():
    world = after_a_vain_visit()
    world.at["spot"].script.clear()
    world.run(200)
    assert not world.on("spot")

    world.order("resume", "spot")
    world.run(10)

    assert world.on("spot") == ["g-0"]


@pytest.mark.parametrize(("retries", "queued"), [(0, 0), (1, 1)])
def test_a_task_keeps_its_place_at_a_failing_scheduler_unless_it_has_one_try(retries, queued):
    tasks = sweep(
        5, entry("desk", 1), entry("batch", 4), retries=retries, restart_on="same-machine"
    )
    world = Several(tasks, desk=1, batch=3)
    world.run(1)
    for task in world.on("batch")[:2]:
        world.at["batch"].slots -= not retries
        world.exit(task, code=1)

    world.at["batch"].slots -= not retries
    world.exit("g-3", code=1)

    assert world.entries[1] == "failing"
    assert [one.node for one in world.at["batch"].world.live].count("g-4") == queued


def test_a_task_that_max_failures_stops_on_its_way_blocks_no_entry():
    entries = entry("batch", 1), entry("desk", 2), "lab"
    world = Several(sweep(3, *entries, final_exit_codes=(2,), max_failures=1), desk=2, lab=1)
    world.at["batch"].script.destroy().refuse("it is away", times=6)
    world.run(40)
    world.exit("g-1", code=2)
    world.at["desk"].slots = world.at["lab"].slots = 0
    world.at["batch"].script.create().refuse("it is away", times=None)
    world.lose("g-2")
    world.run(200)

    world.at["lab"].slots = 1
    world.run(300)

    assert (world.states["g-0"], world.on("lab")) == ("skipped", ["g-2"])

"""A service's nodes move back despite a tight budget or a crashing node, and seldom for nothing."""

from datetime import timedelta

import pytest

from cluster_reconciler.messages import Room
from cluster_reconciler.messages.money import Budget
from tests.kits.decider.listed_services import (
    HOUR,
    MINUTE,
    Workers,
    crashes_after,
    entry,
    running,
    workers,
)
from tests.kits.decider.lives_kit import refuses

pytestmark = pytest.mark.slow

STAY = 5 * MINUTE


def hide_capacity(provider):
    provider.room_for = lambda _identity, _spec: Room.UNKNOWN


def after_a_spot_outage(price, wait=0):
    """Two of four workers run on demand, and use up the budget."""
    service = workers(4, entry("spot", 4), entry("demand", 4, wait=wait, stay=STAY))
    world = Workers(service, budget=Budget(per_hour=2), spot=0, boot_s=30)
    world.at["spot"].prices = (price,)
    world.run_until(lambda: world.places == {"demand": 2}, HOUR)
    world.at["spot"].slots = 4
    return world


@pytest.mark.parametrize(("wait", "reports_capacity"), [(0, True), (MINUTE, True), (0, False)])
def test_expensive_machines_make_way_for_the_nodes_that_lack_money(wait, reports_capacity):
    world = after_a_spot_outage(0.4, wait)
    if not reports_capacity:
        hide_capacity(world.at["spot"])

    assert world.fewest_ready(30 * MINUTE) == 1

    assert (world.places, world.rentals) == ({"spot": 4}, 2 + 4)


def test_nodes_also_make_way_after_an_outage_in_which_requests_failed():
    world = after_a_spot_outage(0.4)
    world.at["spot"].prepare_lease = lambda *_: refuses("no offer fits")(None, None)
    world.run(2 * STAY)

    del world.at["spot"].prepare_lease
    world.run(30 * MINUTE)

    assert world.places == {"spot": 4}


def test_an_expensive_machine_makes_way_once_the_pause_of_the_cheaper_provider_is_over():
    service = workers(2, entry("spot", 2), entry("demand", 2, stay=STAY))
    world = Workers(service, budget=Budget(per_hour=1))
    world.at["spot"].prices = (0.4,)
    world.at["spot"].endpoint_delay = timedelta(days=1)
    world.run_until(lambda: world.places == {"demand": 1}, 2 * HOUR)
    world.at["spot"].endpoint_delay = timedelta(0)

    assert world.fewest_ready(50 * MINUTE) == 1
    world.run(20 * MINUTE)

    assert world.places == {"spot": 2}


def test_after_the_pause_of_its_provider_a_node_moves_back_to_unknown_capacity():
    entries = "lab", entry("spot", 2, stay=HOUR)
    world = running(workers(1, *entries), lab=0)
    world.at["spot"].endpoint_delay = timedelta(days=1)
    world.change(workers(2, *entries))
    world.run(50 * MINUTE)
    world.change(workers(1, *entries))
    world.at["lab"].slots = 1
    world.at["lab"].room_for = lambda _identity, _spec: Room.UNKNOWN

    world.run(2 * HOUR)

    assert world.places == {"lab": 1}


def test_no_node_makes_way_for_a_machine_that_is_no_cheaper():
    world = after_a_spot_outage(1.0)

    world.run(15 * MINUTE)

    assert (world.places, world.rentals) == ({"demand": 2}, 2)


def test_a_single_crashing_node_blocks_no_other():
    world = running(workers(3, entry("lab", 2), entry("spot", 3, stay=STAY)), lab=0)
    crashes_after(20, world, "spot", lambda node: node == "g-1")
    world.end_command("g-1", 1)
    world.at["lab"].slots = 2

    world.run(2 * STAY)

    assert world.on("lab") == ["g-0", "g-2"]


@pytest.mark.parametrize(("spot", "place"), [(0, "demand"), (2, "spot")])
def test_no_node_moves_to_a_provider_whose_only_node_keeps_crashing(spot, place):
    entries = entry("lab", 3), entry("spot", 2), entry("demand", 2, stay=STAY)
    world = running(workers(3, *entries), lab=1, spot=0)
    crashes_after(20, world, "lab")
    world.end_command(*world.on("lab"), 1)
    world.at["lab"].slots = 3
    world.at["spot"].slots = spot

    world.run(2 * STAY)

    assert world.places[place] == 2


def test_nodes_that_restart_every_few_minutes_on_every_provider_still_move_back():
    world = Workers(workers(2, entry("lab", 2), entry("spot", 2, stay=3 * STAY)), lab=1)
    hide_capacity(world.at["lab"])
    for provider in "lab", "spot":
        crashes_after(4 * MINUTE, world, provider)
    world.run(MINUTE)
    world.at["lab"].slots = 2

    world.run(17 * MINUTE)

    assert world.places == {"lab": 2}


def alone_on_demand(stay, *first):
    service = workers(1, *first, entry("spot", 1), entry("demand", 1, stay=stay))
    world = running(service, lab=0, spot=0)
    hide_capacity(world.at["spot"])
    return world


def hours_to_next_rental(world):
    before = world.rentals
    return round(world.run_until(lambda: world.rentals > before, 50 * HOUR) / HOUR)


def test_each_unsuccessful_move_doubles_the_stay_of_the_only_node_up_to_a_day():
    world = alone_on_demand(4 * HOUR)

    assert [hours_to_next_rental(world) for _ in range(2)] == [4, 8]
    world.run(5 * HOUR)
    assert world.entry_status("demand").stay_left > timedelta(hours=10)
    world.take_over()
    assert [hours_to_next_rental(world) for _ in range(3)] == [16 - 5, 24, 24]


def test_a_successful_move_resets_the_stay():
    world = alone_on_demand(HOUR)
    hours_to_next_rental(world)
    world.at["spot"].slots = 1
    world.run(3 * HOUR)
    assert world.places == {"spot": 1}

    world.at["spot"].slots = 0
    world.vanish("spot")
    world.run(5 * MINUTE)

    assert hours_to_next_rental(world) == 1


def test_a_doubled_stay_does_not_delay_the_move_to_another_provider():
    world = alone_on_demand(HOUR, "lab")
    hours_to_next_rental(world)
    world.at["lab"].slots = 1

    world.run(HOUR + 5 * MINUTE)

    assert world.places == {"lab": 1}


def test_a_node_takes_the_slot_of_a_removed_one_without_a_safety_tick():
    world = running(workers(2, entry("lab", 1), entry("spot", 1, stay=STAY)))
    world.run(HOUR)

    world.cluster.remove_nodes(world.on("lab"))
    world.run(MINUTE)

    assert world.places == {"lab": 1}

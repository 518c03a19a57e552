"""A service that lists providers: where its nodes start, come back and return to."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.provider_lists import listed_provider_text
from cluster_reconciler.actors.runs.manager.changes.provisioning_errors import (
    ProvisioningErrorMonitor,
)
from cluster_reconciler.actors.runtime.monitors.demand import RunDemand
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.lives.pins import update_pins
from cluster_reconciler.messages import Room, ShapeError
from cluster_reconciler.messages.money import Budget
from tests.kits.decider.listed_services import (
    HOUR,
    MINUTE,
    RETRY,
    Workers,
    crashes_after,
    entry,
    running,
    until_whole,
    workers,
)
from tests.kits.decider.lives_kit import job, refuses, service

pytestmark = pytest.mark.slow

SPOT = entry("spot", 4, wait=5 * MINUTE)
DEMAND = entry("demand", 4, wait=10 * MINUTE)
SPOT_FOR_AN_HOUR = entry("spot", 4, wait=5 * MINUTE, stay=HOUR)


# -- starts and losses ----------------------------------------------------------------------------


def test_nodes_fill_the_entries_in_order_and_rent_only_after_each_wait():
    world = Workers(workers(4, "lab", SPOT, DEMAND), lab=2, spot=1)

    world.run(5 * MINUTE - 1)
    assert (world.places, world.rentals) == ({"lab": 2}, 0)

    until_whole(world)
    assert world.places == {"lab": 2, "spot": 1, "demand": 1}


def test_a_service_has_not_converged_while_a_node_waits_for_room():
    world = Workers(workers(3, entry("lab", 2), SPOT))

    world.run(MINUTE)

    assert not world.cluster.converged
    assert world.status("g-2").waits_for == "capacity on lab, or later on spot"
    assert "if nodes still wait; a lower wait" in listed_provider_text(world.entry_status("spot"))


def test_a_service_after_a_job_starts_no_wait_before_that_has_succeeded():
    first = replace(job("first"), provider="lab")
    world = Workers(first, workers(2, "lab", SPOT, after=("first",)), lab=1)
    world.run(HOUR)

    world.end_command("first-0")
    world.run(MINUTE)

    assert (world.places, world.rentals) == ({"lab": 1}, 0)


def test_a_lost_node_comes_back_on_the_first_entry_with_room():
    world = running(workers(2, "lab", SPOT), lab=1)
    world.at["lab"].slots = 2

    world.vanish("spot")
    until_whole(world)

    assert world.places == {"lab": 2}


def test_a_lost_node_does_not_wait_for_its_entry_again():
    world = running(workers(2, "lab", SPOT), lab=1)

    world.vanish("spot")

    assert until_whole(world) < MINUTE
    assert world.places == {"lab": 1, "spot": 1}


def test_the_nodes_of_a_lost_lab_wait_once_for_the_cloud():
    world = running(workers(4, "lab", SPOT), lab=4)
    world.at["lab"].slots = 0

    world.vanish("lab")

    assert 5 * MINUTE <= until_whole(world) < 6 * MINUTE
    assert world.places == {"spot": 4}


def test_the_host_judges_nodes_on_every_entry():
    world = Workers(workers(2, "lab", entry("spot", 2)), lab=1, membership="host")
    world.run(MINUTE)
    assert not world.ready
    for name in "g-0", "g-1":
        world.cluster.report_ready(name, world.node(name).attempt)
    world.settle()
    assert world.cluster.converged
    [name] = world.on("spot")
    old = world.node(name).attempt

    world.at["lab"].slots = 2
    world.cluster.report_lost(name, old, "it is silent")
    world.run(MINUTE)

    assert not world.cluster.report_ready(name, old)
    assert world.cluster.report_ready(name, world.node(name).attempt)
    world.settle()
    assert world.places == {"lab": 2}


# -- repairs --------------------------------------------------------------------------------------


def test_false_losses_on_a_later_entry_take_only_the_repair_share_of_its_machines():
    world = running(workers(4, "lab", SPOT, repair_share=0.25), lab=0, boot_s=5 * MINUTE)
    before = world.live

    for name in world.on("spot"):
        world.lose(name)
    world.run(4 * MINUTE)

    assert len(before - world.live) == 1
    until_whole(world)


def test_repairs_that_find_no_room_make_way_for_one_that_has_some():
    world = running(workers(3, "lab", entry("spot", 1)), lab=2)
    world.at["lab"].slots = 0
    world.vanish("lab")
    world.run(10)

    world.vanish("spot")
    world.run(20 * MINUTE)

    assert world.places == {"spot": 1}


def test_a_repair_in_a_queue_keeps_its_turn_from_the_other_nodes_of_that_scheduler():
    world = running(workers(2, entry("batch", 2), "lab"), batch=2, lab=0)
    before = world.live
    world.at["batch"].slots = 0

    for name in world.on("batch"):
        world.lose(name)
    world.run(20 * MINUTE)

    assert len(before - world.live) == 1


def test_a_spent_budget_ends_lost_rentals_without_their_turn():
    budget = Budget(total=2, margin=timedelta(minutes=1))
    world = running(workers(3, "lab", entry("spot", 3)), lab=0, budget=budget)
    world.run(37 * MINUTE)
    world.at["lab"].slots = 3
    world.at["lab"].endpoint_delay = timedelta(minutes=14)

    for name in world.on("spot"):
        world.lose(name)
    world.run(10 * MINUTE)

    assert world.at["spot"].per_hour == 0
    assert world.cost <= 2


# -- crashes and unusable machines ----------------------------------------------------------------


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_crashes_move_no_node_to_a_later_entry(restart_on):
    world = running(workers(3, "lab", entry("spot", 3), restart_on=restart_on), lab=3)

    for _ in range(4):
        for name in world.on("lab"):
            world.end_command(name, 1)
        until_whole(world)

    assert (world.places, world.rentals) == ({"lab": 3}, 0)
    assert world.entry_status("lab").state == "open"


SLOW_RESTARTS = replace(RETRY, initial_delay=timedelta(seconds=20), max_delay=timedelta(seconds=20))


def is_kept_for(world, name, provider):
    demand = RunDemand(world.cluster.clock, lambda: world.wanted, lambda: world.cluster.state)
    return demand.needs_slot(name, provider)


def with_a_crashed_node(*entries, **slots):
    """Two workers, of which `g-0` has no machine and waits to restart."""
    world = running(workers(2, *entries, restart_on="new-machine"), retry=SLOW_RESTARTS, **slots)
    world.end_command("g-0", 1)
    world.run(1)
    return world


def test_a_crashed_node_keeps_its_place_from_a_new_node():
    entries = entry("lab", 2), entry("spot", 2)
    world = with_a_crashed_node(*entries)
    assert is_kept_for(world, "g-0", "lab")

    world.change(workers(3, *entries, restart_on="new-machine"))
    until_whole(world)

    assert (world.on("lab"), world.on("spot")) == (["g-0", "g-1"], ["g-2"])


def test_a_crashed_node_goes_back_to_an_entry_that_has_refused_another_meanwhile():
    entries = "lab", entry("spot", 2)
    world = with_a_crashed_node(*entries)
    world.at["lab"].slots = 1  # A real provider keeps the other slot for the node.
    world.change(workers(3, *entries, restart_on="new-machine"))
    assert world.entry_status("lab").state == "resting"

    world.at["lab"].slots = 2
    until_whole(world)

    assert (world.on("lab"), world.on("spot")) == (["g-0", "g-1"], ["g-2"])


def test_a_crashed_node_goes_back_to_an_entry_at_which_another_waits():
    entries = "lab", entry("spot", 2, wait=HOUR)
    world = with_a_crashed_node(*entries)
    world.at["lab"].slots = 1
    world.change(workers(3, *entries, restart_on="new-machine"))
    assert world.entry_status("lab").state == "full"

    world.at["lab"].slots = 2
    world.run(30)

    assert world.on("lab") == ["g-0", "g-1"]


def test_a_crashed_node_keeps_no_place_beyond_a_lowered_parallel():
    world = with_a_crashed_node(entry("lab", 2), entry("spot", 2))

    world.change(workers(2, entry("lab", 1), entry("spot", 2), restart_on="new-machine"))
    until_whole(world)

    assert (world.on("lab"), world.on("spot")) == (["g-1"], ["g-0"])


def test_a_lowered_parallel_dismisses_a_waiting_node_before_a_younger_one_with_a_machine():
    world = Workers(workers(2, entry("lab", 2), setup="install"))
    world.at["lab"].script.create("g-0").play(refuses("no slot"), None)
    world.run(1)
    in_setup = world.live
    assert [identity.node for identity in in_setup] == ["g-1"]

    world.change(workers(2, entry("lab", 1), setup="install"))
    world.run(MINUTE)

    assert world.live == in_setup


def test_an_edit_restarts_a_crashed_node_at_once_and_in_its_place():
    entries = entry("lab", 2), entry("spot", 2)
    world = with_a_crashed_node(*entries)

    world.change(workers(2, *entries, restart_on="new-machine", command="mended"))
    world.run(5)

    assert ("g-0" in world.on("lab"), world.rentals) == (True, 0)


def test_a_crashed_node_keeps_its_place_through_a_takeover():
    world = with_a_crashed_node(entry("spot", 2), entry("lab", 2, wait=MINUTE), spot=0)

    world.take_over()
    world.run(20)

    assert world.places == {"lab": 2}


def test_a_crashed_node_moves_on_if_its_place_is_gone_all_the_same():
    world = running(workers(1, "lab", entry("spot", 1), restart_on="new-machine"))
    world.at["lab"].slots = 0

    world.end_command("g-0", 1)
    until_whole(world)

    assert world.places == {"spot": 1}
    assert not is_kept_for(world, "g-0", "lab")


def test_a_node_that_crashes_on_a_rental_begins_at_the_top():
    world = running(workers(1, entry("lab", 1), entry("spot", 1), restart_on="new-machine"), lab=0)
    world.at["lab"].slots = 1

    world.end_command("g-0", 1)
    until_whole(world)

    assert (world.places, world.rentals) == ({"lab": 1}, 1)


NEW_MACHINE = {"restart_on": "new-machine"}


def test_a_crash_loop_on_a_slow_scheduler_rents_nothing():
    world = Workers(workers(3, entry("batch", 3), SPOT, **NEW_MACHINE), batch=9)
    world.at["batch"].queue_time = timedelta(seconds=45)
    world.run(4 * MINUTE)
    crashed = crashes_after(10, world, "batch")

    for name in world.on("batch"):
        world.end_command(name, 1)
        world.run(20)
    world.run(8 * MINUTE)

    assert len(crashed) > 9
    assert world.rentals == 0


def test_the_backoff_of_crashes_serves_no_wait():
    world = running(workers(3, "lab", SPOT, **NEW_MACHINE), lab=3)
    crashed = crashes_after(3, world, "lab")
    for name in world.on("lab"):
        world.end_command(name, 1)
        world.run(7)
    world.run(6 * MINUTE)
    assert len(crashed) > 9
    assert world.entry_status("spot").state == "closed"

    world.at["lab"].slots = 0
    world.run_until(lambda: world.entry_status("lab").state == "full", HOUR)

    assert world.run_until(lambda: world.rentals, HOUR) == pytest.approx(5 * MINUTE, abs=1)


@pytest.mark.parametrize("lab", [entry("lab"), entry("lab", 3)])
def test_crashed_nodes_wait_for_a_slow_create_at_their_own_entry(lab):
    world = running(workers(3, lab, entry("spot", 3), **NEW_MACHINE), lab=3)
    world.slow(world.at["lab"].script.create(), 40, times=None)

    for name in world.on("lab"):
        world.end_command(name, 1)
    until_whole(world)

    assert (world.places, world.rentals) == ({"lab": 3}, 0)


def test_a_crashed_node_goes_on_once_it_has_queued_for_the_later_entrys_wait():
    world = running(workers(1, entry("batch", 1), SPOT, **NEW_MACHINE), batch=1)
    world.at["batch"].slots = 0

    world.end_command("g-0", 1)

    assert 5 * MINUTE <= until_whole(world) < 6 * MINUTE
    assert world.places == {"spot": 1}


def test_a_crashed_node_goes_on_if_its_entry_stays_silent():
    budget = Budget(per_hour=1)
    service = workers(1, entry("spot", 1), "lab", **NEW_MACHINE)
    world = running(service, budget=budget)
    world.change(service, budget=Budget(per_hour=0.5))

    world.end_command("g-0", 1)

    assert 10 * MINUTE <= until_whole(world) < 11 * MINUTE
    assert world.places == {"lab": 1}


def test_a_crashed_node_that_is_refused_has_served_the_wait_of_its_entry():
    world = running(workers(1, "lab", SPOT, DEMAND, **NEW_MACHINE), lab=0)
    world.at["spot"].slots = 0

    world.end_command("g-0", 1)

    assert 5 * MINUTE <= until_whole(world) < 6 * MINUTE
    assert world.places == {"demand": 1}


def test_a_crashed_node_returns_to_its_closed_entry_also_after_a_takeover():
    world = running(workers(1, "lab", SPOT, **NEW_MACHINE), lab=0)
    world.end_command("g-0", 1)
    world.run_until(lambda: not world.live, MINUTE)

    world.take_over(1)

    assert until_whole(world) < MINUTE
    assert world.places == {"spot": 1}


def test_a_waiting_node_does_not_take_the_place_of_a_crashed_one():
    world = Workers(workers(2, entry("lab", 1), SPOT, **NEW_MACHINE))
    world.run(MINUTE)

    world.end_command("g-0", 1)
    world.run(MINUTE)

    assert world.on("lab") == ["g-0"]


@pytest.mark.parametrize(
    ("lab", "keys"), [([], {}), ([entry("lab", 1)], {}), ([entry("lab", 1)], {"command": "new"})]
)
def test_a_crashed_node_goes_on_if_an_edit_takes_its_place(lab, keys):
    spot = entry("spot", 2)
    world = running(workers(2, entry("lab", 2), spot, **NEW_MACHINE))
    world.end_command("g-1", 1)
    world.run_until(lambda: len(world.live) == 1, MINUTE)

    world.change(workers(2, *lab, spot, **keys, **NEW_MACHINE))

    assert until_whole(world) < MINUTE
    assert world.places["spot"] == 2 - len(lab)


def test_crashes_on_new_machines_do_not_prolong_a_stay():
    world = running(workers(1, "lab", entry("batch", 1, stay=HOUR), **NEW_MACHINE), lab=0, batch=1)
    world.at["lab"].slots = 1
    world.run(50 * MINUTE)

    world.end_command("g-0", 1)
    world.run(11 * MINUTE)

    assert world.places == {"lab": 1}


def test_a_crash_on_the_same_machine_opens_no_entry_for_a_node_that_waits():
    world = running(workers(1, "lab", SPOT), lab=1)
    world.run(HOUR)
    world.change(workers(2, "lab", SPOT))

    world.end_command("g-0", 1)
    world.run(4 * MINUTE)

    assert (world.places, world.rentals) == ({"lab": 1}, 0)


def slots_kept(world, name):
    demand = RunDemand(world.cluster.clock, lambda: world.wanted, lambda: world.cluster.state)
    return [provider for provider in world.at if demand.needs_slot(name, provider)]


def test_a_node_keeps_its_slot_between_two_machines_until_it_goes_elsewhere():
    world = running(workers(1, "lab", entry("spot", 1), **NEW_MACHINE), lab=1)

    world.end_command("g-0", 1)
    world.run_until(lambda: not world.live, MINUTE)
    assert slots_kept(world, "g-0") == ["lab"]

    world.at["lab"].slots = 0
    until_whole(world)
    assert slots_kept(world, "g-0") == ["spot"]


def test_a_lost_node_keeps_its_slot_only_while_its_entry_may_be_asked():
    world = Workers(workers(2, "lab", SPOT), lab=1)
    world.run(MINUTE)
    world.at["lab"].slots = 0
    alone = running(workers(1, "lab", SPOT), lab=1)

    world.vanish("lab")
    alone.vanish("lab")

    assert (slots_kept(world, "g-0"), slots_kept(alone, "g-0")) == ([], ["lab"])


def never_boots(world):
    world.at["spot"].endpoint_delay = timedelta(days=9)


def test_an_entry_with_unusable_machines_pauses_and_the_node_goes_on():
    world = Workers(workers(1, entry("spot", 1), "lab"))
    never_boots(world)

    until_whole(world)

    assert (world.places, world.rentals) == ({"lab": 1}, 3)
    text = listed_provider_text(world.entry_status("spot"))
    assert "its machines were unusable, and it gets one more node in" in text
    assert "`hosts resume spot`" in text


def test_the_only_entry_with_room_gets_one_unusable_rental_an_hour_until_one_works():
    world = Workers(workers(2, "lab", entry("spot", 2)), lab=0)
    never_boots(world)
    world.run(HOUR)
    before = world.rentals

    world.run(3 * HOUR)
    assert 2 <= world.rentals - before <= 3

    world.at["spot"].endpoint_delay = timedelta(0)
    until_whole(world)
    assert world.places == {"spot": 2}
    assert world.entry_status("spot").state == "at_limit"


def test_an_entry_with_working_nodes_is_asked_again_after_its_pause():
    world = running(workers(1, entry("spot", 2)))
    never_boots(world)
    world.change(workers(2, entry("spot", 2)))
    world.run(HOUR)
    assert world.rentals == 4

    world.at["spot"].endpoint_delay = timedelta(0)

    assert until_whole(world) > 30 * MINUTE


def test_a_crashed_node_returns_to_its_paused_entry():
    entries = entry("spot", 2), entry("demand", 2)
    world = running(workers(1, *entries, **NEW_MACHINE))
    never_boots(world)
    world.change(workers(2, *entries, **NEW_MACHINE))
    until_whole(world)
    world.at["spot"].endpoint_delay = timedelta(0)

    world.end_command("g-0", 1)
    until_whole(world)

    assert world.on("spot") == ["g-0"]


def test_restarting_a_node_that_is_down_ends_the_pause():
    world = Workers(workers(1, entry("spot", 1)))
    never_boots(world)
    world.run(50 * MINUTE)

    world.order("restart", "g-0")
    world.run(50 * MINUTE)

    assert world.rentals == 3 + 3


@pytest.mark.parametrize(("others", "alarms"), [([], 1), (["lab"], 0)])
def test_a_pause_is_announced_as_blocked_if_no_entry_is_left(others, alarms):
    world = Workers(workers(1, entry("spot", 1), *others))
    never_boots(world)

    world.run(50 * MINUTE)

    blocked = [event for event in world.cluster.events if event.kind == "blocked"]
    assert [event.node for event in blocked] == ["g-0"] * alarms
    assert all("after `restart g-0`" in event.text for event in blocked)
    errors = ProvisioningErrorMonitor()
    errors.goes_on = True
    for event in blocked:
        errors.record_event(event, SimpleNamespace(internals=SimpleNamespace(generation=1)))
    assert ("g-0 gets no machine" in (errors.why_stalled(world.status()) or "")) == bool(alarms)


def test_an_edit_of_the_entry_ends_its_pause():
    world = Workers(workers(1, entry("spot", 1)))
    never_boots(world)
    world.run(HOUR)
    world.at["spot"].endpoint_delay = timedelta(0)

    world.change(workers(1, entry("spot", 1), command="repaired"))

    assert until_whole(world) < 5 * MINUTE


# -- stay -----------------------------------------------------------------------------------------


def test_without_stay_nodes_keep_their_rentals():
    world = running(workers(2, "lab", SPOT), lab=0)
    world.at["lab"].slots = 2

    world.run(48 * HOUR)

    assert world.places == {"spot": 2}


def test_after_their_stay_nodes_return_one_at_a_time():
    world = running(workers(3, "lab", SPOT_FOR_AN_HOUR), lab=0)
    world.at["lab"].slots = 3
    world.at["lab"].endpoint_delay = timedelta(seconds=20)
    world.run(HOUR - MINUTE)
    assert world.places == {"spot": 3}
    assert "may return to an earlier provider in 1m" in listed_provider_text(
        world.entry_status("spot")
    )

    assert world.fewest_ready(5 * MINUTE) == 2

    assert (world.places, world.rentals) == ({"lab": 3}, 3)
    assert sum("its `stay` on spot has passed" in text for text in world.told("progress")) == 3


def test_no_node_leaves_while_the_earlier_entries_are_seen_to_be_full():
    world = running(workers(3, "lab", SPOT_FOR_AN_HOUR), lab=1)
    before = world.live

    world.run(HOUR + 5 * MINUTE)
    assert world.live == before
    assert "once that has capacity" in listed_provider_text(world.entry_status("spot"))

    world.at["lab"].slots = 2
    world.run(MINUTE)
    assert (world.places, world.rentals) == ({"lab": 2, "spot": 1}, 2)


@pytest.mark.parametrize(
    "earlier",
    [
        [entry("lab", 1)],
        [entry("lab", 1), entry("demand", 1, wait=HOUR)],
    ],
)
def test_no_node_leaves_for_an_entry_at_its_limit_or_with_a_longer_wait(earlier):
    world = running(workers(2, *earlier, SPOT_FOR_AN_HOUR))
    before = world.live

    world.run(5 * HOUR)

    assert world.live == before


def test_a_vain_return_starts_the_clock_again():
    world = running(workers(2, "lab", SPOT_FOR_AN_HOUR), lab=0)
    world.at["lab"].room_for = lambda _identity, _spec: Room.UNKNOWN

    world.run(3 * HOUR + 30 * MINUTE)

    assert (world.places, world.rentals) == ({"spot": 2}, 2 + 3)


def test_a_sold_out_entry_loses_only_one_node_to_a_later_one_in_each_stay():
    world = running(workers(3, "lab", SPOT_FOR_AN_HOUR, DEMAND), lab=0)
    world.at["lab"].room_for = lambda _identity, _spec: Room.UNKNOWN
    world.at["spot"].slots = 0

    world.run(2 * HOUR - MINUTE)

    assert world.places == {"spot": 2, "demand": 1}


def test_the_time_in_a_queue_is_no_part_of_a_stay():
    world = Workers(workers(1, "lab", entry("batch", 1, stay=10 * MINUTE)), lab=0, batch=1)
    world.at["batch"].queue_time = timedelta(minutes=20)
    until_whole(world)

    world.at["lab"].slots = 1
    world.run(9 * MINUTE)

    assert world.places == {"batch": 1}


def test_crashes_on_the_same_machine_do_not_prolong_a_stay():
    world = running(workers(1, "lab", SPOT_FOR_AN_HOUR), lab=0)
    world.at["lab"].slots = 1
    world.run(50 * MINUTE)

    world.end_command("g-0", 1)
    world.run(11 * MINUTE)

    assert world.places == {"lab": 1}


def test_no_node_returns_while_another_is_down():
    world = running(workers(2, "lab", entry("spot", 2, stay=HOUR)), lab=0)
    world.run(HOUR - MINUTE)
    world.at["lab"].slots = 3
    world.at["lab"].endpoint_delay = timedelta(minutes=10)

    world.change(workers(3, "lab", entry("spot", 2, stay=HOUR)))

    assert world.fewest_ready(9 * MINUTE) == 2


def test_the_next_node_returns_only_after_min_healthy_time():
    service = workers(2, "lab", SPOT_FOR_AN_HOUR)
    world = running(replace(service, min_healthy_time=timedelta(minutes=10)), lab=0)
    world.at["lab"].slots = 2

    world.run(HOUR + 9 * MINUTE)
    assert world.places == {"lab": 1, "spot": 1}

    world.run(2 * MINUTE)
    assert world.places == {"lab": 2}


def test_no_node_follows_one_that_crashes_soon_after_its_return():
    world = running(workers(3, "lab", SPOT_FOR_AN_HOUR), lab=0)
    world.at["lab"].slots = 3
    crashed = crashes_after(4, world, "lab")

    world.run(HOUR + 5 * MINUTE)

    assert len(crashed) > 3
    assert len(world.on("spot")) == 2


@pytest.mark.parametrize(("room", "place"), [(Room.UNKNOWN, "spot"), (Room.FREE, "lab")])
def test_a_node_leaves_a_paused_entry_only_for_room_that_was_seen(room, place):
    entries = "lab", entry("spot", 2, stay=HOUR)
    world = running(workers(1, *entries), lab=0)
    never_boots(world)
    world.change(workers(2, *entries))
    world.run(50 * MINUTE)
    world.change(workers(1, *entries))
    world.at["lab"].slots = int(room is Room.FREE)
    world.at["lab"].room_for = lambda _identity, _spec: room

    world.run(20 * MINUTE)

    assert world.places == {place: 1}


@pytest.mark.parametrize(("first", "room"), [("lab", Room.UNKNOWN), ("demand", Room.FREE)])
def test_no_node_gives_up_a_rental_that_a_lowered_per_hour_would_not_replace(first, room):
    service = workers(2, entry(first, 2), entry("spot", 2, stay=HOUR))
    world = running(service, budget=Budget(per_hour=2), **{first: 0})
    world.at[first].room_for = lambda _identity, _spec: room
    before = world.live

    world.change(service, budget=Budget(per_hour=1))
    world.run(HOUR + 10 * MINUTE)

    assert world.live == before


# -- edits and takeovers --------------------------------------------------------------------------


def test_scaling_and_remove_nodes_leave_the_other_machines_alone():
    world = running(workers(2, "lab", entry("spot", 4)), lab=2)
    before = world.live

    world.cluster.scale(g=4)
    until_whole(world)
    assert world.places == {"lab": 2, "spot": 2}

    world.cluster.remove_nodes(world.on("spot")[0])
    until_whole(world)
    assert world.places == {"lab": 2, "spot": 1}
    assert before < world.live


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_a_rolling_update_keeps_max_unavailable_across_entries(restart_on):
    keys = {"max_unavailable": 1, "restart_on": restart_on}
    world = running(workers(4, "lab", SPOT, **keys), lab=2, boot_s=20)
    for provider in world.providers:
        world.slow(provider.script.start(), 10, times=None)

    world.change(workers(4, "lab", SPOT, command="new", **keys))

    assert world.fewest_ready(4 * MINUTE) == 3
    assert world.cluster.converged
    assert world.places == {"lab": 2, "spot": 2}


def test_the_nodes_of_a_removed_entry_are_replaced_in_turn_after_one_wait():
    world = running(workers(4, "lab", SPOT, DEMAND, max_unavailable=1), lab=1)

    world.change(workers(4, "lab", DEMAND, max_unavailable=1))

    assert world.fewest_ready(12 * MINUTE) == 3
    assert world.places == {"lab": 1, "demand": 3}


def test_nodes_beyond_a_lowered_parallel_leave_at_once():
    world = running(workers(3, "lab", SPOT, max_unavailable=1), lab=0)

    world.change(workers(3, "lab", entry("spot", 1), max_unavailable=1))

    assert world.at["spot"].world.size == 1
    assert sum("its parallel = 1" in text for text in world.told("progress")) == 2


def test_another_order_of_the_entries_replaces_no_node():
    world = running(workers(2, "lab", entry("spot", 2)), lab=1)
    before = world.live

    world.change(workers(2, entry("spot", 2), "lab"))
    world.run(HOUR)

    assert world.live == before


def test_a_first_list_replaces_the_nodes_in_turn_and_they_do_not_wait_for_their_provider():
    world = running(replace(group("g", 3), provider="spot", max_unavailable=1), lab=1, boot_s=20)
    before = world.live

    world.change(workers(3, "lab", SPOT, max_unavailable=1))

    assert world.fewest_ready(4 * MINUTE) == 2
    assert world.places == {"lab": 1, "spot": 2}
    assert before.isdisjoint(world.live)


@pytest.mark.parametrize(
    ("entries", "is_refused"),
    [(["lab", entry("spot", 2)], False), (["lab", entry("spot", 1)], True), (["lab"], True)],
)
def test_no_restart_refuses_an_edit_of_the_list_that_displaces_a_node(entries, is_refused):
    world = running(workers(3, "lab", SPOT), lab=1)
    edit = world.cluster.state.nodes, world.wanted, expand_shape(shape(workers(3, *entries)))

    if is_refused:
        with pytest.raises(ShapeError, match="the service g would have to restart"):
            update_pins(*edit, pins_begun=True)
    else:
        assert not update_pins(*edit, pins_begun=True).shape.pinned


def test_no_restart_lets_a_service_without_a_list_grow():
    plain = replace(service(), provider="lab")
    world = running(plain)
    new = expand_shape(shape(replace(plain, count=2)))

    edited = update_pins(world.cluster.state.nodes, world.wanted, new, pins_begun=True)

    assert edited.shape == new.shape


@pytest.mark.parametrize(
    ("had", "first", "stay", "is_refused"),
    [
        (None, [], HOUR, True),
        (HOUR, [], MINUTE, True),
        (HOUR, [entry("batch", 1)], HOUR, True),
        (HOUR, [], 2 * HOUR, False),
        (HOUR, [], None, False),
    ],
)
def test_no_restart_refuses_an_edit_that_ends_a_stay_sooner(had, first, stay, is_refused):
    world = running(workers(1, "lab", entry("spot", 1, stay=had)), lab=0)
    new = expand_shape(shape(workers(1, *first, "lab", entry("spot", 1, stay=stay))))
    edit = world.cluster.state.nodes, world.wanted, new

    if is_refused:
        with pytest.raises(ShapeError, match="the service g would have to restart"):
            update_pins(*edit, pins_begun=True)
    else:
        assert not update_pins(*edit, pins_begun=True).shape.pinned


@pytest.mark.parametrize("has_file", [True, False])
def test_a_takeover_keeps_the_machines_on_all_entries(has_file):
    world = running(workers(3, "lab", SPOT, DEMAND), lab=1, spot=1)
    before = world.live

    world.take_over(30, has_file=has_file)
    world.run(MINUTE)

    assert world.cluster.converged
    assert world.live == before


def test_a_takeover_keeps_the_clock_of_a_stay():
    world = running(workers(1, "lab", SPOT_FOR_AN_HOUR), lab=0)
    world.at["lab"].slots = 1
    world.run(50 * MINUTE)

    world.take_over(30)
    world.run(11 * MINUTE)

    assert world.places == {"lab": 1}


# -- money ----------------------------------------------------------------------------------------


def test_per_hour_limits_the_rentals_of_all_entries_together():
    world = Workers(workers(4, entry("spot", 2), entry("demand", 2)), budget=Budget(per_hour=3))

    world.run(10 * MINUTE)

    assert (len(world.ready), world.rentals) == (3, 3)
    assert not world.cluster.converged


def test_a_spent_total_ends_the_rentals_and_the_free_nodes_go_on():
    world = running(workers(3, "lab", entry("spot", 2)), lab=1, budget=Budget(total=2))

    world.run(2 * HOUR)

    assert world.places == {"lab": 1}
    assert world.cost <= 2
    assert world.entry_status("spot").state == "budget_spent"

"""A service's nodes leave a provider that has capacity but does not work."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.jobs import failover_text
from cluster_reconciler.messages import EndCause, OrderNodes, Room
from tests.kits.decider.listed_services import (
    HOUR,
    MINUTE,
    RETRY,
    Workers,
    crashes_after,
    entry,
    running,
    workers,
)

pytestmark = pytest.mark.slow

SPOT = entry("spot", 8, failover=True)
DEMAND = entry("demand", 8, failover=True)
SLOW = replace(RETRY, initial_delay=timedelta(seconds=30), max_delay=timedelta(minutes=4))


def broken_on(providers, service, **keys):
    world = Workers(service, retry=SLOW, **keys)
    for provider in providers.split():
        crashes_after(5, world, provider)
    return world


def providers_of(world):
    return sorted(node.record.desired.provider for node in world.cluster.state.nodes.values())


def shown(world, node="g-0"):
    return failover_text(world.status(node).failover, is_job=False)


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_three_nodes_leave_a_broken_lab_and_the_rest_follow_once_one_has_lasted(restart_on):
    world = broken_on("lab", workers(4, "lab", SPOT, restart_on=restart_on))

    world.run(9 * MINUTE)
    assert world.rentals == 3
    assert "g-0 keeps failing on lab, so it moves to spot" in world.told("progress")
    assert shown(world).startswith("has failed repeatedly on lab; `hosts resume lab` forgets")
    assert "only after another node has stayed ready there" in shown(world, "g-3")

    world.run(15 * MINUTE)
    assert (world.places, world.rentals, shown(world)) == ({"spot": 4}, 4, "")


def test_without_the_key_nothing_is_rented_and_status_names_the_key():
    world = broken_on("lab", workers(1, "lab", entry("spot", 8)))
    world.run(10)
    assert shown(world) == ""

    world.run(10 * MINUTE)
    assert world.rentals == 0
    assert "`failover = true` for spot in the provider list" in shown(world)

    world.change(workers(1, "lab", SPOT))
    world.run(10 * MINUTE)
    assert world.places == {"spot": 1}


def test_the_wait_counts_from_the_first_failure_also_through_a_takeover():
    world = broken_on("lab", workers(2, "lab", entry("spot", 2, wait=15 * MINUTE, failover=True)))
    world.run(14 * MINUTE)
    assert world.rentals == 0
    assert "fails over to spot once" in shown(world)

    world.take_over()
    world.run(5 * MINUTE)

    assert world.places == {"spot": 2}


def test_a_takeover_completes_a_failover():
    world = broken_on("lab", workers(1, "lab", SPOT))
    world.run_until(lambda: world.cluster.state.nodes and not world.live, HOUR)

    world.take_over()
    world.run(3 * MINUTE)

    assert (world.places, len(world.commands())) == ({"spot": 1}, 3)


@pytest.mark.parametrize(("restart_on", "rentals"), [("same-machine", 6), ("new-machine", 18)])
def test_a_typo_rents_a_bounded_number_of_machines_and_ends_in_the_lab(restart_on, rentals):
    world = broken_on("lab spot demand", workers(4, "lab", SPOT, DEMAND, restart_on=restart_on))

    world.run(40 * MINUTE)

    assert (providers_of(world), world.rentals) == (["lab"] * 4, rentals)


def test_resuming_a_provider_lets_the_node_fail_over_to_it_again():
    world = broken_on("lab spot", workers(1, "lab", SPOT))
    world.run(25 * MINUTE)
    assert "on lab, spot; `hosts resume spot`" in shown(world)

    world.cluster.resume_hosts("spot")
    world.run(25 * MINUTE)

    assert (providers_of(world), world.rentals) == (["lab"], 2)


def test_a_node_that_finds_no_way_back_tries_only_once():
    world = broken_on("spot", workers(1, "lab", SPOT), lab=0)

    world.run(30 * MINUTE)

    assert (providers_of(world), world.rentals) == (["spot"], 2)


def test_nodes_that_the_host_never_reports_ready_get_three_starts_on_each_provider():
    retry = replace(RETRY, join_timeout=timedelta(minutes=2))
    world = Workers(workers(1, "lab", SPOT), membership="host", retry=retry)

    world.run_until(lambda: world.rentals == 3, HOUR)
    assert len(world.commands()) == 3

    world.run(30 * MINUTE)
    assert (providers_of(world), world.rentals) == (["lab"], 3)


@pytest.mark.parametrize(("minutes", "place"), [(8, "demand"), (11, "spot")])
@pytest.mark.parametrize("loss", ["vanishes", "is reported", "is announced"])
def test_only_machines_that_are_lost_early_count(loss, minutes, place):
    world = running(workers(1, entry("spot", 1), DEMAND))

    for _ in range(3):
        world.run(minutes * MINUTE)
        if loss == "vanishes":
            world.vanish("spot")
        elif loss == "is reported":
            world.cluster.report_lost("g-0", world.node("g-0").attempt)
        else:
            world.order("evict", "g-0")
    world.run(MINUTE)

    assert world.places == {place: 1}


def kill_keeper(world, provider):
    lives = world.at[provider].lives
    assert lives.end(world.identity("g-0"), EndCause.LOST, "its keeper has ended")


def failed_over_from_a_broken_lab(restart_on):
    world = broken_on("lab", workers(1, "lab", SPOT, restart_on=restart_on))
    world.run_until(lambda: world.places == {"spot": 1}, HOUR)
    return world


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize(("restart_on", "rentals"), [("same-machine", 1), ("new-machine", 2)])
def test_a_killed_keeper_does_not_undo_a_failover(restart_on, rentals, is_taken_over):
    world = failed_over_from_a_broken_lab(restart_on)

    kill_keeper(world, "spot")
    if is_taken_over:
        world.take_over()
    world.run(5 * MINUTE)

    assert (world.places, world.rentals) == ({"spot": 1}, rentals)
    assert len(world.at["lab"].lives.started) == 3


def test_a_machine_that_is_lost_after_its_keeper_does_not_undo_a_failover():
    world = failed_over_from_a_broken_lab("same-machine")
    kill_keeper(world, "spot")
    world.run(1)

    world.vanish("spot")
    world.run_until(lambda: world.places, HOUR)

    assert (world.places, world.rentals) == ({"spot": 1}, 2)


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
@pytest.mark.parametrize(("minutes", "place"), [(8, "spot"), (11, "lab")])
def test_only_keepers_that_are_killed_early_count(restart_on, minutes, place):
    world = running(workers(1, "lab", SPOT, restart_on=restart_on))

    for _ in range(3):
        world.run(minutes * MINUTE)
        kill_keeper(world, "lab")
    world.run(MINUTE)

    assert world.places == {place: 1}


def test_a_failing_setup_counts():
    world = broken_on("lab", workers(1, "lab", SPOT, setup="install"))

    world.run(5 * MINUTE)

    assert providers_of(world) == ["spot"]


def test_restarts_and_updates_do_not_count():
    world = running(workers(1, "lab", SPOT))

    for version in range(4):
        world.order("restart", "g-0")
        world.run(MINUTE)
        world.change(workers(1, "lab", SPOT, command=f"run {version}"))
        world.run(MINUTE)

    assert (world.places, world.rentals) == ({"lab": 1}, 0)


@pytest.mark.parametrize("provider", ["spot", "demand"])
def test_sold_out_providers_are_asked_in_turn_until_one_has_capacity(provider):
    world = Workers(workers(1, "lab", SPOT, DEMAND), spot=0, demand=0)
    crashes_after(50, world, "lab")
    world.run(8 * MINUTE)

    world.at[provider].slots = 1
    world.run(15 * MINUTE)

    assert world.places == {provider: 1}


def test_a_rented_machine_is_released_only_once_for_a_provider_that_reports_being_sold_out():
    world = broken_on("spot", workers(1, entry("spot", 1), DEMAND), demand=0)

    world.run(40 * MINUTE)
    assert world.rentals == 2

    world.at["demand"].slots = 1
    world.run(10 * MINUTE)
    assert world.places == {"demand": 1}


def refused_three_times(restart_on="same-machine"):
    """Return a crashing rented worker whose failover target is sold out, and cannot report that."""
    service = workers(1, entry("spot", 1), DEMAND, restart_on=restart_on)
    world = broken_on("spot", service, demand=0)
    world.at["demand"].room_for = lambda *_: Room.UNKNOWN
    world.run(45 * MINUTE)
    return world


def test_a_rented_machine_is_released_less_and_less_often_for_a_sold_out_provider():
    world = refused_three_times()
    world.at["demand"].slots = 1

    world.run(30 * MINUTE)
    assert (providers_of(world), world.rentals) == (["spot"], 4)

    world.run(30 * MINUTE)
    assert world.places == {"demand": 1}


@pytest.mark.parametrize("reason", ["reports capacity", "is resumed", "costs no extra rental"])
def test_a_provider_that_was_sold_out_is_asked_sooner_if_it(reason):
    world = refused_three_times("new-machine" if "rental" in reason else "same-machine")

    world.at["demand"].slots = 1
    if reason == "reports capacity":
        del world.at["demand"].room_for
    elif reason == "is resumed":
        world.cluster.resume_hosts("demand")
    world.run(15 * MINUTE)

    assert world.places == {"demand": 1}


@pytest.mark.parametrize(("queue_minutes", "within_minutes"), [(3, 10), (12, 40)])
def test_a_failover_outlasts_the_queue_of_a_scheduler(queue_minutes, within_minutes):
    world = broken_on("lab", workers(1, "lab", entry("batch", 1, failover=True)), batch=1)
    world.at["batch"].queue_time = timedelta(minutes=queue_minutes)

    world.run(within_minutes * MINUTE)

    assert world.places == {"batch": 1}


@pytest.mark.parametrize("lab_is_free_after", [MINUTE, 20 * MINUTE])
def test_nodes_that_keep_crashing_on_rented_machines_move_back_after_their_stay(lab_is_free_after):
    world = broken_on("spot", workers(2, "lab", entry("spot", 2, stay=10 * MINUTE)), lab=0)
    world.after(lab_is_free_after, lambda: setattr(world.at["lab"], "slots", 2))

    world.run(9 * MINUTE)
    assert providers_of(world) == ["spot", "spot"]

    world.run(25 * MINUTE)
    assert (world.places, world.rentals) == ({"lab": 2}, 2)


def test_rerunning_failed_jobs_ignores_a_service_that_waits_to_fail_over(monkeypatch):
    world = broken_on("lab", workers(1, "lab", entry("spot", 1, wait=HOUR, failover=True)))
    world.run(3 * MINUTE)
    assert world.status("g-0").failover.awaits
    requests = []
    monkeypatch.setattr(world.cluster, "_request_with_latest_code", requests.append)

    world.cluster.rerun_failed()

    assert requests == []


def test_failover_keeps_to_the_providers_parallel():
    world = broken_on("lab", workers(2, "lab", entry("spot", 1, failover=True)))

    world.run(15 * MINUTE)

    assert (providers_of(world), world.rentals) == (["lab", "spot"], 1)


@pytest.mark.parametrize(
    "edited", [workers(1, "lab", entry("spot", 8)), workers(1, "lab", SPOT, command="repaired")]
)
def test_an_edit_cancels_a_failover_that_has_not_rented_yet(edited):
    world = broken_on("lab", workers(1, "lab", SPOT))
    world.run_until(lambda: world.cluster.state.nodes and not world.live, HOUR)

    world.change(edited)
    world.run_until(lambda: world.live, HOUR)

    assert world.rentals == 0


def test_a_node_that_moves_back_into_a_broken_lab_fails_over_again():
    service = workers(2, entry("lab", 2), entry("spot", 2, stay=HOUR, failover=True))
    world = broken_on("lab", service, lab=0)
    world.run(MINUTE)
    world.at["lab"].slots = 2

    assert world.fewest_ready(HOUR + 10 * MINUTE) == 1

    assert (world.places, world.rentals) == ({"spot": 2}, 3)


def failed_over_from_a_repaired_lab(stay):
    world = Workers(workers(1, "lab", entry("spot", 1, stay=stay, failover=True)), retry=SLOW)
    crashes_after(5, world, "lab", lambda _node: not world.rentals)
    world.run_until(lambda: world.places == {"spot": 1}, HOUR)
    return world


def test_after_a_failover_a_short_stay_lasts_ten_minutes_and_status_says_why():
    world = failed_over_from_a_repaired_lab(stay=MINUTE)

    world.run(9 * MINUTE)
    assert world.places == {"spot": 1}
    assert shown(world).endswith("the failures there, so that they no longer delay a move back")

    world.run(3 * MINUTE)
    assert world.places == {"lab": 1}


@pytest.mark.parametrize(("stay", "provider"), [(MINUTE, "lab"), (HOUR, "spot")])
def test_after_resuming_the_repaired_lab_a_node_waits_only_for_its_stay(stay, provider):
    world = failed_over_from_a_repaired_lab(stay)

    world.cluster.resume_hosts("lab")
    world.run(3 * MINUTE)

    assert world.places == {provider: 1}


def test_a_restart_on_new_machines_returns_to_the_repaired_lab_before_the_stay_ends():
    world = failed_over_from_a_repaired_lab(stay=HOUR)

    world.cluster._request_with_latest_code(OrderNodes("restart", ("g",), new_machine=True))
    world.run(MINUTE)

    assert world.places == {"lab": 1}


@pytest.mark.parametrize("unlucky", ["g-0", "g-1"])
def test_failures_before_an_outage_delay_no_move_back_after_it(unlucky):
    # given a node for which the loss of the lab was the third failure there
    world = Workers(workers(2, "lab", entry("spot", 2, stay=MINUTE)))
    crashes = crashes_after(5, world, "lab", lambda node: node == unlucky and len(crashes) < 2)
    world.run(MINUTE)
    world.at["lab"].slots = 0
    world.vanish("lab")
    world.run_until(lambda: world.places == {"spot": 2}, HOUR)

    # when
    world.at["lab"].slots = 2
    world.run(4 * MINUTE)

    # then
    assert world.places == {"lab": 2}


def test_failures_after_a_move_back_delay_the_next_move_until_a_start_has_lasted():
    # given
    world = Workers(workers(2, "lab", entry("spot", 2, stay=MINUTE)), lab=0)
    world.run_until(lambda: world.places == {"spot": 2}, HOUR)

    # when the first node to move back crashes three times, and then runs
    crashes = crashes_after(5, world, "lab", lambda _node: len(crashes) < 3)
    world.at["lab"].slots = 2
    world.run(8 * MINUTE)

    # then
    assert world.places == {"lab": 1, "spot": 1}
    world.run(6 * MINUTE)
    assert world.places == {"lab": 2}

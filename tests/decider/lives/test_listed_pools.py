"""With `reuse`, each entry of a job's list has a pool."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.provider_lists import listed_provider_text
from cluster_reconciler.actors.runtime.monitors.notices import ProviderNotices
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider.lives.spares import HOLD_MAX
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.money import Budget
from tests.kits.decider.listed_pools import RETRY, Pools, machines_at, reusing
from tests.kits.decider.lives_kit import job
from tests.kits.decider.several_providers import entry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

DESK = entry("desk", 1)
LAB = entry("lab", 2)
SPOT = entry("spot", 2)
TEN_MINUTES = timedelta(minutes=10)


def results(world):
    return sorted(node.result for node in world.status().nodes if node.is_job)


def has_done_each_once(world, count):
    return sorted(name for name, _ in world.done) == [f"g-{number}" for number in range(count)]


# -- placing --------------------------------------------------------------------------------------


def test_tasks_take_turns_on_an_entrys_machines_which_end_with_the_sweep():
    world = Pools(reusing(8, DESK, SPOT), boot=30)

    world.run(60)
    assert world.machines("spot") == ["g.pool@spot-0", "g.pool@spot-1"]

    assert world.finish() == {"desk": 3, "spot": 5}
    assert (world.rentals, world.setups("spot"), world.live) == (2, ["install"] * 2, set())


def test_an_entry_that_gets_no_task_makes_no_machine():
    world = Pools(reusing(3, LAB, entry("spot", 2, wait=3600)))

    assert world.finish() == {"lab": 3}
    assert world.rentals == 0


def test_an_entry_with_only_the_jobs_parallel_is_asked_until_it_is_full():
    world = Pools(reusing(6, "lab", SPOT, parallel=3), lab=1)

    world.run(60)

    assert (len(world.on("lab")), len(world.on("spot"))) == (1, 2)
    assert world.finish().total() == 6
    assert world.rentals == 2


def test_tasks_leave_a_sold_out_entry_whose_line_has_the_providers_reason():
    world = Pools(reusing(4, SPOT, entry("demand", 2, wait=60)))
    world.at["spot"].script.create().refuse("sold out", times=None)
    notices = ProviderNotices(world.cluster.clock, lambda *_: None, lambda _: None)

    world.run(20)
    assert world.entry("spot").state == "full"
    assert listed_provider_text(world.entry("spot")).endswith("last error: sold out")
    notices.waits(world.identity("g.pool@spot-0"), Wait("an offer"))
    assert (
        listed_provider_text(notices.with_wait_reasons(world.status()).entries[0])
        == "full: g-0 waits for an offer"
    )
    assert world.status("g-0").waits_for == "a machine of g.pool@spot"

    assert world.finish() == {"demand": 4}
    assert world.rentals == 2


def test_a_place_in_a_queue_outlasts_the_task_that_asked_for_it():
    world = Pools(reusing(5, entry("batch", 2), DESK), batch=1)

    world.run(150)

    assert len(world.at["batch"]._order) == 2
    assert world.finish().total() == 5


def test_a_task_leaves_a_schedulers_queue_for_a_free_machine_without_a_look():
    world = Pools(reusing(2, entry("batch", 1), entry("lab", 1)), lab=1)

    assert world.finish() == {"lab": 2}
    assert world.setups("lab") == ["install"]


# -- free machines --------------------------------------------------------------------------------


def test_a_free_machine_ends_at_once_if_no_task_can_come():
    world = Pools(reusing(2, DESK, SPOT), setup=1)
    world.settle()
    world.work = 10

    world.run(30)

    assert (world.on("desk"), world.done) == (["g-0"], [("g-1", "spot")])
    assert world.machines("spot") == []


def test_a_free_machine_ends_while_earlier_entries_fill_the_jobs_parallel():
    world = Pools(reusing(9, "lab", SPOT, parallel=2), lab=0)
    world.run(50)
    assert len(world.machines("spot")) == 2

    world.at["lab"].slots = 2
    world.run(300)

    assert (len(world.on("lab")), world.machines("spot"), world.rentals) == (2, [], 2)


def test_a_free_machine_waits_only_so_long_for_a_task_that_does_not_move():
    world = Pools(reusing(4, entry("batch", 1), entry("spot", 1), retries=0), setup=40)
    world.bad_commands = {"spot"}  # So no task leaves a queue for it.
    world.run(HOLD_MAX.total_seconds())
    assert (world.on("spot"), world.machines("spot")) == ([], ["g.pool@spot-0"])

    world.run(60)

    assert (world.machines("spot"), world.machines("batch")) == ([], ["g.pool@batch-0"])


def test_a_free_machine_is_not_kept_for_a_task_that_a_scheduler_has_placed():
    world = Pools(reusing(2, entry("batch", 1), SPOT), batch=1)
    world.at["batch"].pulling.add("g.pool@batch-0")

    world.run(120)

    assert (world.done, world.machines("spot")) == ([("g-1", "spot")], [])


def kept_warm(**keys):
    """A finished sweep that has one idle rental at an entry with a `wait`."""
    spot = entry("spot", 2, wait=40)
    world = Pools(reusing(2, DESK, spot, idle_timeout=TEN_MINUTES, **keys))
    assert world.finish() == {"desk": 1, "spot": 1}
    return world


def test_an_idle_rental_shows_in_its_entrys_line_and_ends_after_idle_timeout():
    world = kept_warm()

    world.run(590)
    assert listed_provider_text(world.entry("spot")).startswith(
        "still pays for the machines of g.pool@spot"
    )

    world.run(20)
    assert world.live == set()


def test_an_idle_machine_takes_a_task_although_its_entry_has_closed():
    world = kept_warm()

    world.order("restart", "g")
    world.run(5)

    assert (world.entry("spot").state, len(world.on("spot")), world.rentals) == ("closed", 1, 1)


def test_a_closed_entry_rents_nothing_for_the_tasks_beyond_its_idle_machines():
    world = kept_warm()

    world.change(reusing(6, DESK, entry("spot", 2, wait=40), idle_timeout=TEN_MINUTES))
    world.run(35)
    assert (len(world.on("spot")), world.rentals) == (1, 1)

    world.run(30)
    assert (len(world.on("spot")), world.rentals) == (2, 2)


def test_restarting_the_jobs_pool_repeats_the_setup_at_every_entry():
    world = Pools(reusing(6, entry("lab", 1), entry("spot", 1)))
    world.run(50)

    world.order("restart", "g.pool")
    world.finish()

    assert (world.setups("lab"), world.setups("spot")) == (["install"] * 2, ["install"] * 2)
    assert has_done_each_once(world, 6)


# -- failures -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("parallel", "rentals"), [(2, 2), (5, 3)])
def test_an_entry_fails_when_its_setup_has_failed_on_three_machines_or_all(parallel, rentals):
    world = Pools(reusing(5, entry("desk", 4), entry("spot", parallel), retries=0))
    world.bad_setups = {"spot"}

    assert world.finish() == {"desk": 5}

    assert (world.rentals, world.entry("spot").state) == (rentals, "failing")
    assert world.status().failure is None
    assert any("its machines could not be set up" in event.text for event in world.cluster.events)


def test_hosts_resume_lets_an_entry_set_machines_up_again():
    world = Pools(reusing(6, DESK, SPOT, retries=0))
    world.bad_setups = {"spot"}
    world.run(50)
    assert listed_provider_text(world.entry("spot")).startswith(
        "set aside: its machines were unusable"
    )

    world.bad_setups = set()
    world.order("resume", "spot")

    assert world.finish()["spot"] == 4


def test_three_failed_setups_do_not_fail_an_entry_where_a_task_has_succeeded():
    world = Pools(reusing(2, entry("spot", 4), entry("desk", 1, wait=3000), retries=0))
    world.finish()
    world.bad_setups = {"spot"}

    world.change(reusing(5, entry("spot", 4), entry("desk", 1, wait=3000), retries=0))
    world.run_until(lambda: world.rentals == 5 and len(world.setups("spot")) == 5, 100)
    world.bad_setups = set()

    assert world.finish() == {"spot": 5}


def test_tasks_are_skipped_only_when_no_entry_is_left_and_restart_failed_tries_again():
    world = Pools(reusing(3, LAB, SPOT, retries=0))
    world.bad_setups = {"lab", "spot"}

    world.finish()
    assert (results(world), world.rentals, world.live) == (["skipped"] * 3, 2, set())
    assert "could be set up" in world.status("g-0").verdict

    world.bad_setups = set()
    world.order("rerun", "g")
    assert world.finish().total() == 3


def test_machines_that_never_boot_set_their_entry_aside():
    world = Pools(reusing(2, entry("spot", 1), entry("desk", 1, wait=3000)), boot=10**6)

    assert world.finish() == {"desk": 2}
    assert (world.rentals, world.entry("spot").state) == (3, "failing")


def test_an_entry_that_is_set_aside_keeps_no_free_machine_for_the_queue():
    world = Pools(reusing(2, DESK, SPOT), work=10**5)
    world.run(20)
    world.at["spot"].endpoint_delay = timedelta(days=1)
    world.change(reusing(4, DESK, SPOT))
    world.run_until(lambda: world.entry("spot").state == "failing", 3000)

    world.order("cancel", "g-1")
    world.run(5)

    assert world.machines("spot") == []


def test_failed_tasks_fail_over_to_one_machine_of_a_pool():
    spot = entry("spot", 1, wait=30, failover=True)
    world = Pools(reusing(3, LAB, spot, retries=1))
    world.bad_commands = {"lab"}

    assert world.finish() == {"spot": 3}
    assert world.rentals == 1


def test_a_task_that_fails_over_does_not_wait_for_a_pool_that_has_failed():
    spot = entry("spot", 1, failover=True)
    world = Pools(reusing(1, DESK, spot, retries=1))
    world.bad_commands = {"desk"}
    world.bad_setups = {"spot"}

    world.finish(within=600)

    assert (results(world), world.rentals) == (["failed"], 1)


def test_a_spent_budget_ends_the_rentals_and_free_machines_finish_the_sweep():
    world = Pools(reusing(7, entry("lab", 1), SPOT), budget=Budget(total=0.3), work=400)

    assert world.finish().total() == 7

    assert world.entry("spot").state == "budget_spent"
    assert (world.rentals, world.at["spot"].cost <= 0.3) == (2, True)


# -- edits ----------------------------------------------------------------------------------------


def test_tasks_finish_on_the_machines_of_a_removed_entry_and_their_results_count():
    world = Pools(reusing(5, DESK, SPOT))
    world.run(50)

    world.change(reusing(5, DESK))

    assert world.finish() == {"desk": 3, "spot": 2}
    assert world.live == set()


def test_a_lower_parallel_gives_machines_back_as_their_tasks_end():
    world = Pools(reusing(6, DESK, SPOT))
    world.run(50)

    world.change(reusing(6, DESK, entry("spot", 1)))
    world.run(100)

    assert world.machines("spot") == ["g.pool@spot-0"]
    assert world.finish().total() == 6


ALONE = replace(job(count=6, reuse=True, setup="install", parallel=2), provider="spot")


@pytest.mark.parametrize("order", [1, -1], ids=["gains", "loses"])
def test_a_job_that_gains_or_loses_its_list_stays_within_parallel(order):
    before, after = [ALONE, reusing(6, SPOT, DESK)][::order]
    world = Pools(before)
    world.run(50)
    counts = []
    world.at["spot"].rented = lambda _: counts.append(len(machines_at(world.at["spot"])))
    world.at["spot"].script.destroy().fail("try again")

    world.change(after)
    world.finish()

    assert (max(counts), has_done_each_once(world, 6)) == (2, True)


def test_a_result_is_judged_by_the_setup_of_the_provider_that_made_it():
    world = Pools(reusing(2, DESK, SPOT))
    world.finish()

    world.change(reusing(2, DESK, SPOT, setup="other"))
    world.finish()

    assert sorted(name for name, _ in world.done) == ["g-0", "g-1", "g-1"]


def test_no_restart_keeps_running_tasks_and_their_machines():
    world = Pools(reusing(6, DESK, SPOT))
    world.run(50)

    world.change(reusing(6, DESK, SPOT, command="new"), restart=False)
    world.finish()

    lives = [life for kind in world.at for life in world.at[kind].lives.started]
    commands = sorted(life.session.boot.start_swactor_command for life in lives)
    assert [one for one in commands if one != "install"] == ["new"] * 3 + ["run"] * 3
    assert world.rentals == 2


def test_no_restart_refuses_a_new_setup_for_a_machine_that_is_in_use():
    world = Pools(reusing(3, DESK, SPOT))
    world.run(50)

    with pytest.raises(ShapeError, match="the machines that its group reuses would change"):
        world.change(reusing(3, DESK, SPOT, setup="other"), restart=False)


def test_a_pinned_task_keeps_its_command_on_a_pool_with_a_new_setup():
    world = Pools(reusing(1, "desk", SPOT), desk=1)
    world.run(20)
    world.change(reusing(1, "desk", SPOT, command="new", setup="other"), restart=False)

    world.at["desk"].slots = 0
    world.at["desk"].remove(world.identity("g-0"))
    world.lose("g-0")
    world.finish()

    started = [life.session.boot.start_swactor_command for life in world.at["spot"].lives.started]
    assert started == ["other", "run"]


def test_the_trace_replays_to_the_same_state(tmp_path):
    world = Pools(reusing(5, entry("batch", 1), DESK, SPOT))
    first = world.cluster.desired
    trace = TraceWriter(tmp_path / "trace", shape=first, policy=RETRY, started_at=world.now)
    world.cluster._driver.policies.budget.paid.clear()  # The header names no paid provider.
    world.cluster.record(trace)
    world.finish()
    trace.close()

    header, *lines = read_trace(trace.path)
    replay = Replay(header)
    list(replay.run(lines))

    assert (replay.difference, replay.state) == (None, world.cluster.state)


# -- takeovers ------------------------------------------------------------------------------------


@pytest.mark.parametrize("after", [15, 35, 60], ids=["boot", "setup", "tasks"])
def test_a_takeover_keeps_the_machines_and_repeats_no_task(after):
    world = Pools(reusing(7, DESK, entry("spot", 2, wait=1)), boot=30)
    world.run(after)

    world.take_over()
    world.finish()

    assert (world.rentals, has_done_each_once(world, 7)) == (2, True)


def test_without_the_state_file_tasks_finish_where_they_run():
    world = Pools(reusing(5, DESK, SPOT))
    world.run(50)

    world.take_over(has_file=False)
    assert (world.on("desk"), world.on("spot")) == (["g-0"], ["g-1", "g-2"])

    world.finish()
    assert (has_done_each_once(world, 5), world.live) == (True, set())


@pytest.mark.parametrize("later", [SPOT, entry("lab", 1)], ids=["same list", "entry removed"])
def test_no_task_begins_anywhere_while_a_found_machine_may_run_it(later):
    world = Pools(reusing(1, "desk", SPOT), desk=0)
    world.run(50)
    world.at["desk"].slots = 1
    world.at["spot"].turns.clear()
    world.at["spot"].script.destroy().fail("try again")
    world.excused |= world.live

    world.take_over(has_file=False, edited=world.edited(reusing(1, "desk", later)))
    assert (world.machines("spot"), world.on("desk")) == (["g.pool@spot-0"], [])

    world.run(30)
    assert (world.machines("spot"), world.on("desk")) == ([], ["g-0"])

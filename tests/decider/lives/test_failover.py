"""A task that has no try left runs again at an entry of its list on which it has not failed."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import Budget, Fetched
from tests.kits.decider import unfit_providers as scenes
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.decider.unfit_providers import Working, desk_is_broken, too_large

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

LAB = entry("lab", failover=True)


def waiting_for_the_lab(*others, count=1, **world):
    """g-0 has used up its tries at the desk, and the lab is full."""
    world = Several(sweep(count, "desk", LAB, *others, retries=1), desk=1, **world)
    world.run(1)
    world.exit("g-0", code=1)
    world.exit("g-0", code=1)
    assert "lab" in world.node("g-0").life.goes_to
    return world


@pytest.mark.parametrize(
    ("scene", "key", "figures"),
    [
        (scenes.rows_too_large, False, 9),
        (scenes.rows_too_large, True, 12),
        (scenes.large_rows_beside_a_cloud, False, (32, 20)),
        (scenes.broken_entry_and_late_cloud, False, 0),
        (scenes.broken_entry_and_late_cloud, True, 12),
        (scenes.broken_entry_and_busy_queue, False, 8),
        (scenes.rentals_without_outputs, False, (8, 4)),
        (scenes.rentals_without_outputs, True, (12, 4)),
        (scenes.typo_and_late_cloud, False, 0),
        (scenes.typo_and_late_cloud, True, 3),
    ],
)
def test_a_sweep_that_fits_only_some_providers_gives_these_results(scene, key, figures):
    assert scene(key) == figures


def test_the_free_machines_get_the_small_rows_that_follow_a_run_of_large_ones():
    tasks = sweep(16, "desk", entry("spot", 1, failover=True), retries=1)
    world = Working(tasks, too_large(range(4, 8)), desk=2)

    assert world.finish() == 16

    assert len({*world.rows_started_on("desk")} & {*range(8, 16)}) >= 7


def test_a_broken_entry_gets_ever_fewer_tasks():
    world = Working(sweep(12, "desk", "lab", retries=1), desk_is_broken, desk=1, lab=1)

    assert world.finish() == 12

    assert len(world.rows_started_on("desk")) <= 8


def test_a_typo_keeps_no_task_for_a_cloud_on_which_it_has_failed_too():
    world = Several(sweep(12, "desk", entry("spot", 2, wait=300), retries=1), desk=1)

    world.work(broken={"desk", "spot"}, rounds=80)

    assert ({*world.states.values()}, len(world.at["spot"].ledger)) == ({"failed"}, 3)


def test_a_single_job_gets_all_its_tries_once_at_each_entry():
    world = Several(
        sweep(1, "desk", LAB, entry("spot", 1, failover=True), retries=1), desk=1, lab=1
    )

    world.work(broken={"desk", "lab", "spot"})

    started = [len(world.at[kind].lives.started) for kind in ("desk", "lab", "spot")]
    assert (world.states, started) == ({"g-0": "failed"}, [2, 2, 2])


@pytest.mark.parametrize(("key", "state"), [(False, "failed"), (True, "running")])
def test_a_task_that_loses_all_its_machines_moves_on_only_with_the_key(key, state):
    tasks = sweep(1, entry("spot", 1), entry("demand", 1, failover=key), retries=1)
    world = Several(tasks)
    world.run(1)

    for _ in range(2):
        world.lose("g-0")
        world.run(20)

    assert (world.states, len(world.on("demand"))) == ({"g-0": state}, key)


@pytest.mark.parametrize(
    "keys", [{"retries": 0}, {"restart": "never"}, {"final_exit_codes": (1,)}], ids=str
)
def test_a_task_that_may_run_only_once_does_not_fail_over(keys):
    world = Several(sweep(1, "desk", LAB, **keys), desk=1, lab=1)

    world.work(broken={"desk"})

    assert (world.states, len(world.at["lab"].lives.started)) == ({"g-0": "failed"}, 0)


def test_a_task_that_lacks_its_outputs_everywhere_is_no_success():
    tasks = sweep(1, "desk", LAB, outputs=("model",), require_outputs=True)
    world = Several(tasks, desk=1, lab=1)
    for provider in world.providers:
        provider.fetch_outputs = lambda _who, _lease, paths, _to: Fetched(missing=tuple(paths))

    world.work()

    assert (world.states, len(world.at["lab"].lives.started)) == ({"g-0": "failed"}, 1)


@pytest.mark.parametrize("parallel", [None, 1])
def test_a_task_that_fails_over_goes_ahead_of_fresh_ones(parallel):
    tasks = sweep(3, entry("memory", 1), entry("lab", 1, failover=True), retries=1)
    world = Several(replace(tasks, parallel=parallel), lab=1)
    world.run(1)

    for _ in range(2):
        world.exit("g-0", code=1)
    world.exit(*{*world.on("lab")} - {"g-0"})

    assert world.on("lab") == ["g-0"]


@pytest.mark.parametrize("rounds", [1, 3])
@pytest.mark.parametrize(("broken", "rentals"), [({"memory"}, 5), ({"memory", "spot"}, 3)])
def test_a_takeover_neither_forgets_nor_repeats_a_failover(rounds, broken, rentals):
    tasks = sweep(5, entry("memory", 5), entry("spot", 4, wait=60, failover=True), retries=1)
    world = Several(tasks)
    world.work(broken, rounds)
    world.run(5)

    world.take_over()
    world.work(broken)
    world.take_over()
    world.work(broken)

    assert (len(world.provider.lives.started), len(world.at["spot"].ledger)) == (10, rentals)
    assert {*world.states.values()} == {"failed" if "spot" in broken else "succeeded"}


def test_adding_the_key_revives_the_failed_tasks():
    world = Several(sweep(2, entry("desk", 2), "lab", retries=1), desk=2, lab=2)
    world.work(broken={"desk"})

    world.change(sweep(2, entry("desk", 2), LAB, retries=1))

    assert world.on("lab") == ["g-0", "g-1"]


def test_a_waiting_task_may_use_an_entry_that_gets_the_key_later():
    world = waiting_for_the_lab(entry("spot", 1))

    world.change(sweep(1, "desk", LAB, entry("spot", 1, failover=True), retries=1))
    world.run(10)

    assert world.on("spot") == ["g-0"]


@pytest.mark.parametrize("way_out", ["resume", "restart", "rerun", "edit"])
def test_the_user_can_call_back_a_task_that_waits_for_a_full_entry(way_out):
    world = waiting_for_the_lab()

    if way_out == "edit":
        world.change(sweep(1, entry("desk", 1), retries=1))
    else:
        world.order(way_out, "desk" if way_out == "resume" else "g-0")
    world.run(60)

    assert world.on("desk") == ["g-0"]


def test_resuming_one_provider_opens_no_other_to_a_task_that_fails_over():
    world = waiting_for_the_lab(entry("spot", 1))
    world.at["desk"].slots = 0

    world.order("resume", "desk")
    world.run(100)

    assert (world.node("g-0").life.goes_to, world.at["spot"].ledger) == (("lab", "desk"), {})


def test_a_longer_wait_keeps_a_task_waiting_for_its_entry():
    def tasks(wait):
        return sweep(1, "desk", entry("spot", 1, wait, failover=True), retries=1)

    world = Several(tasks(600), desk=1)
    world.work(broken={"desk"}, rounds=3)

    world.change(tasks(4000))
    world.run(4000)

    assert world.on("spot") == ["g-0"]


def test_after_half_an_hour_without_a_machine_a_task_gets_one_last_try_anywhere():
    world = waiting_for_the_lab()
    world.run(600)
    world.sleep(3600)  # That does not count.

    waited = world.run_until(lambda: world.on("desk"), 3600)
    world.exit("g-0", code=1)

    assert (round(waited / 60), world.states) == (20, {"g-0": "failed"})


def test_a_place_in_a_queue_keeps_a_task_waiting_beyond_that():
    world = Several(sweep(1, "desk", entry("batch", 1, failover=True), retries=1), desk=1)
    world.work(broken={"desk"}, rounds=3)

    world.run(1900)

    assert (len(world.at["batch"].world.live), len(world.at["desk"].lives.started)) == (1, 2)


def test_a_task_whose_entry_has_spent_the_budget_gets_a_last_try_on_a_free_one():
    tasks = sweep(1, "desk", entry("spot", 1, failover=True), retries=1)
    world = Several(tasks, desk=1, budget=Budget(total=0.1))
    world.work(broken={"desk"}, rounds=2)
    world.run_until(lambda: world.on("spot"), 60)

    world.run_until(lambda: world.on("desk"), 600)
    world.exit("g-0", code=1)

    assert world.states == {"g-0": "failed"}


def test_an_entry_that_has_failed_its_three_tasks_takes_the_next_once_it_is_resumed():
    tasks = sweep(4, entry("memory", 4), entry("lab", 4, failover=True), retries=1)
    world = Several(tasks, lab=4)
    world.work(broken={"memory", "lab"})
    assert world.status("g-3").failover.capped_on == ("lab",)

    world.order("resume", "lab")
    world.run(10)

    assert world.on("lab") == ["g-3"]


def test_a_cancelled_task_leaves_its_place_among_the_first_three_to_another():
    tasks = sweep(4, entry("memory", 4), entry("lab", 4, failover=True), retries=1)
    world = Several(tasks, lab=4)
    world.work(broken={"memory"}, rounds=2)
    world.run(10)
    assert world.on("lab") == ["g-0", "g-1", "g-2"]

    world.order("cancel", "g-0")
    world.run(10)

    assert world.on("lab") == ["g-1", "g-2", "g-3"]


def test_an_edit_in_place_gives_the_place_of_a_waiting_task_to_no_other():
    keys = {"retries": 1, "outputs": ("a",)}
    world = Several(
        sweep(3, entry("memory", 1), entry("lab", 1, 600, failover=True), **keys), lab=1
    )
    world.run(1)
    for _ in range(2):
        world.exit("g-0", code=1)

    keys["outputs"] = ("a", "b")
    world.change(sweep(3, entry("memory", 1), entry("lab", 1, failover=True), **keys))

    assert world.on("lab") == ["g-0"]


def test_an_entry_that_pauses_keeps_the_tasks_that_fail_over_to_it():
    tasks = sweep(5, entry("memory", 1), entry("lab", 4, failover=True), retries=1)
    world = Several(tasks, lab=4)
    world.run(1)
    world.exit("g-1")
    world.at["lab"].slots = 3
    for _ in range(2):
        world.exit("g-0", code=1)

    for task in "g-2", "g-3", "g-4":
        world.at["lab"].slots -= 1
        world.exit(task, code=1)

    assert (world.entries[1], world.node("g-0").attempt) == ("failing", 6)


@pytest.mark.parametrize(("retries", "is_paused"), [(0, True), (1, False)])
def test_a_cloud_that_has_only_failed_keeps_an_entry_paused_only_to_save_an_only_try(
    retries, is_paused
):
    world = Several(sweep(4, entry("memory", 3), entry("spot", 2), retries=retries))
    world.run(1)
    world.exit(*world.on("memory"), code=1)
    assert world.entries[0] == "failing"

    world.exit("g-3", code=1)

    assert (world.entries[0] == "failing") == is_paused

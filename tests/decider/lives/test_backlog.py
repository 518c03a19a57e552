"""Where the tasks of a job that lists providers go, and when a waiting task moves."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import NO_JITTER, group
from cluster_reconciler.messages import (
    Budget,
    CommandEnded,
    EndCause,
    LifeEnd,
    NotFetched,
    ProviderLimits,
    Saved,
)
from tests.kits.decider.lives_kit import job
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.trace.replay_kit import proved, trace_world

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def test_tasks_fill_the_providers_in_order_and_the_rest_stay_queued():
    world = Several(sweep(20, "desk", entry("memory", 2), "lab"), desk=2, lab=1)

    world.run(1)

    assert (world.on("desk"), world.on("memory")) == (["g-0", "g-1"], ["g-3", "g-4"])
    assert world.on("lab") == ["g-5"]
    assert world.entries == ["full", "at_limit", "full"]
    assert len(world.cluster.state.nodes) == 7


def test_a_provider_opens_after_its_wait_and_closes_when_no_task_waits():
    world = Several(sweep(3, "desk", entry("spot", 4, wait=100)), desk=1)

    world.run(99)
    assert not world.at["spot"].ledger
    assert world.backlog.entries["spot"].until == world.now + timedelta(seconds=1)
    world.run(2)

    assert world.on("spot") == ["g-1", "g-2"]
    assert (world.entries, world.backlog.since) == (["open", "closed"], None)


def test_waiting_for_an_earlier_job_opens_no_provider():
    world = Several(job("first"), sweep(1, "desk", entry("spot", 1, wait=100), after=("first",)))

    world.run(500)
    world.exit("first-0")

    assert world.entries == ["full", "closed"]


def test_waiting_for_an_address_opens_no_provider_and_each_provider_gets_the_address():
    tasks = sweep(2, entry("desk", 1), entry("lab", wait=20), env={"DB": "address:db-0"})
    world = Several(group("db", 1), tasks, desk=1, lab=1)
    world.provider.capacity = 0

    world.run(100)
    assert world.backlog.since is None
    world.provider.capacity = 1
    world.run(100)

    assert world.on("lab") == ["g-1"]
    assert world.node("g-1").addresses


@pytest.mark.parametrize("count", [1, 2])
def test_the_sleep_of_a_laptop_opens_no_provider(count):
    world = Several(job("other"), sweep(count, "desk", entry("spot", 1, wait=100)), desk=1)
    world.provider.capacity = 0
    world.run(10)

    world.sleep(3600)

    assert not world.at["spot"].ledger


def test_a_refused_task_does_not_use_up_the_parallel_of_its_group():
    world = Several(sweep(6, "desk", "lab", parallel=2), desk=1, lab=5)

    world.run(1)

    assert (world.on("desk"), world.on("lab")) == (["g-0"], ["g-1"])


@pytest.mark.parametrize("fault", ["refuse", "end_attempt"])
def test_a_provider_whose_creates_fail_is_passed_over(fault):
    world = Several(sweep(3, entry("memory", 2), "lab", retries=0), lab=3)
    getattr(world.provider.script.create(), fault)("it is broken", times=None)

    world.run(40)

    assert len(world.on("lab")) == 3


def test_a_task_that_finds_its_machine_unfit_tries_the_next_provider():
    world = Several(sweep(1, "desk", "lab", retries=0), desk=1, lab=1)
    world.run(1)

    end = LifeEnd(1, EndCause.START, "its disk is full", is_unfit=True)
    world.cluster.observe(
        "g-0", 1, CommandEnded(world.node("g-0").record.bootstrap.session_id, end)
    )
    world.run(10)

    assert world.on("lab") == ["g-0"]


def test_a_create_of_unknown_outcome_blocks_only_its_own_task():
    world = Several(sweep(3, "desk", "lab"), desk=3, lab=3)
    world.at["desk"].script.create().lose_reply()
    world.at["desk"].script.find().refuse("it is away", times=None)

    world.run(200)

    assert (world.node("g-0").attempt, world.on("lab")) == (1, ["g-1", "g-2"])


def test_a_slow_machine_is_not_left_once_it_is_rented_or_placed():
    world = Several(sweep(2, entry("spot", 1), entry("batch", 1), "lab"), batch=1, lab=2)
    world.at["spot"].auto_join = False
    world.at["batch"].pulling.add("g-1")

    world.run(100)

    assert world.cluster.state.next_attempt_id == 3


def test_a_broken_provider_does_not_take_the_queue_while_another_machine_boots():
    world = Several(sweep(9, entry("desk", 3), entry("spot", 1), retries=0), desk=3)
    world.at["spot"].script.lookup().not_yet(looks=None)
    world.run(1)

    world.exit(*world.on("desk"), code=1)

    assert (world.entries, world.on("desk"), world.on("spot")) == (["failing", "at_limit"], [], [])


def test_a_task_keeps_its_tries_code_and_checkpoint_through_a_move():
    tasks = sweep(1, "desk", "lab", outputs=("ckpt",), checkpoints=("ckpt",))
    world = Several(tasks, desk=1, lab=1)
    world.run(1)
    world.exit("g-0", code=1)
    task = world.node("g-0")
    world.cluster.observe("g-0", task.attempt, Saved(task.life.number, "/copy"))
    world.cluster.update_desired(replace(world.cluster.desired, generation=-1, code={"g": "new"}))
    world.at["desk"].slots = 0
    world.at["desk"].script.fetch().answer(NotFetched("its machine is gone"))

    world.lose("g-0")
    world.run(20)

    life = world.node("g-0").life
    assert (world.on("lab"), life.tries, life.code, life.resumes) == (["g-0"], 1, "first", "/copy")


def test_a_busy_scheduler_keeps_as_many_tasks_as_its_parallel():
    world = Several(sweep(9, entry("batch", 3), "desk"), batch=1)
    world.run(60)
    world.at["batch"].slots = 0

    world.exit("g-0")

    assert len(world.at["batch"].world.live) == 3


def test_a_job_that_the_scheduler_starts_just_as_its_task_leaves_runs_only_once():
    world = Several(sweep(1, entry("batch", 1), "lab", retries=0), lab=1)
    batch = world.at["batch"]
    batch.script.destroy().refuse("it is away", times=None)
    world.run(31)

    batch.slots = 1
    world.run(60)
    assert (len(batch.placed), world.on("lab")) == (1, [])
    batch.script.clear()
    world.run(120)

    started = [*batch.lives.started, *world.at["lab"].lives.started]
    assert ([life.identity.attempt for life in started], len(world.live)) == ([2], 1)


def test_a_freed_machine_takes_a_task_from_a_queue_at_once():
    world = Several(sweep(9, entry("desk", 1), entry("batch", 8)), desk=1)
    world.run(60)

    for _ in range(9):
        world.exit(*world.on("desk"))

    assert {*world.states.values()} == {"succeeded"}


def test_two_busy_schedulers_do_not_keep_a_task_from_a_third_provider():
    world = Several(sweep(1, entry("batch", 1), entry("grid", 1), "lab"), lab=1)

    world.run(70)

    assert world.on("lab") == ["g-0"]


def test_a_cleanup_that_hangs_does_not_keep_other_tasks_from_moving():
    world = Several(sweep(2, entry("batch", 2), "lab"), lab=2)
    world.at["batch"].script.destroy("g-1").refuse("it is away", times=None)

    world.run(59)
    assert not world.on("lab")
    world.run(2)

    assert world.on("lab") == ["g-0"]


def test_a_task_that_the_hourly_budget_holds_back_takes_a_free_machine():
    tasks = sweep(3, entry("desk", 1), entry("spot", 2))
    world = Several(tasks, desk=1, budget=Budget(per_hour=1, total=100))
    world.run(60)

    world.exit("g-0")

    assert (world.on("desk"), world.on("spot")) == (["g-2"], ["g-1"])


def test_two_paid_entries_rent_within_their_own_limits_on_calls():
    tasks = sweep(6, entry("spot", 3), entry("demand", 3))
    limits = {"spot": ProviderLimits(in_flight=1)}
    world = Several(tasks, budget=Budget(per_hour=9, total=100), limits=limits)

    world.run(1)

    assert len(world.live) == 6


def test_a_longer_wait_takes_a_waiting_task_back():
    world = Several(sweep(2, entry("desk", 1), entry("batch", 1)), desk=1)
    world.run(10)

    world.change(sweep(2, entry("desk", 1), entry("batch", 1, wait=600)))

    assert not world.at["batch"].world.live


@pytest.mark.parametrize("verb", ["stop", "cancel"])
def test_a_task_that_is_taken_out_ends_the_wait(verb):
    world = Several(sweep(2, "desk", entry("spot", 1, wait=100)), desk=1)
    world.run(50)

    world.order(verb, "g-1")

    assert world.backlog.since is None


def test_a_restart_repeats_only_its_own_task():
    world = Several(sweep(3, entry("desk", 1), "lab"), desk=1, lab=2)
    world.run(1)

    world.order("restart", "g-1")
    world.run(10)

    assert [life.identity.node for life in world.at["lab"].lives.started] == ["g-1", "g-2", "g-1"]


def test_nothing_is_rented_for_the_tasks_that_max_failures_skips():
    tasks = sweep(4, "desk", entry("spot", 1, wait=100), retries=0, max_failures=1)
    world = Several(tasks, desk=1)
    world.run(1)

    world.exit("g-0", code=1)
    world.run(200)

    assert (world.backlog.since, world.live) == (None, frozenset())


def test_a_run_with_moves_and_refunds_replays(tmp_path):
    world = Several(sweep(6, "desk", entry("batch", 1), "lab", retries=1), desk=1, lab=1)
    writer = trace_world(world, tmp_path / "trace", NO_JITTER)

    world.work(broken={"desk"})
    writer.close()

    assert {*world.states.values()} == {"succeeded"}
    proved(tmp_path / "trace")


@pytest.mark.parametrize(("has_ended", "rented"), [(True, []), (False, ["g-1"])])
def test_a_late_takeover_rents_only_if_the_free_machine_is_still_busy(has_ended, rented):
    world = Several(sweep(2, entry("memory", 1), entry("spot", 1, wait=600)))
    world.run(10)

    world.take_over(down=3600)
    world.run(5)
    if has_ended:
        world.exit("g-0")
    world.run(120)

    assert world.on("spot") == rented
    assert len(world.at["spot"].ledger) == len(rented)

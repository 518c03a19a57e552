"""A gang that has only a part of its machines."""

import os
from datetime import timedelta

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.actors.runtime.monitors.demand import RunDemand
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.executors.node import files
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.lifecycle import ALL_MADE
from tests.kits.decider.broken.gatherings import BROKEN_GATHERINGS, LIMIT, after, impatient
from tests.kits.decider.lives_kit import World, gang, job, refuses
from tests.kits.decider.queueing import SLOW_RETRIES, Queue
from tests.kits.decider.renting import RentingProvider

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def machines(world):
    return {one.node: one.attempt for one in world.live}


def gathering(world, name="g"):
    return world.cluster.state.gatherings.get(name, Gathering())


def test_a_gang_still_missing_a_machine_after_15_minutes_releases_the_machines_it_already_has():
    world = Queue(gang(retries=0), slots=2)
    world.run(899)
    assert machines(world) == {"g-0": 1, "g-1": 2, "g-2": 3}
    waiting = world.status("g-0")
    assert (waiting.waits_for, waiting.until) == (
        "its gang: g-2 must get a machine, or else this node releases its machine (gather_timeout)",
        after(900),
    )
    [told] = world.told("progress")
    assert "lacks machines for g-2, and releases the machines of g-0, g-1 in 14m30s" in told

    world.provider.slots = 0
    world.run(1)

    assert machines(world) == {"g-2": 3}
    assert (
        "so it releases the machines of g-0, g-1, and asks for them again in"
        in world.told("warning")[0]
    )
    assert "lower count if 3 machines at once are more" in world.status().warnings[0]
    paused = world.status("g-0")
    assert paused.waits_for == "its gang's next try to get all its machines"
    assert after(900 + 150) <= paused.until <= after(900 + 300)

    world.provider.slots = 3
    world.run_until(lambda: len(world.running) == 3, 330)
    assert {
        session.life.variables["CLUSTER_RECONCILER_TRY"] for session in world.running.values()
    } == {"1"}
    assert not world.status().warnings and not world.cluster.state.gatherings


def test_a_gang_scheduled_job_that_timed_out_waiting_for_a_machine_retries_as_soon_as_that_machine_arrives():
    world = Queue(impatient(gather_timeout=900), slots=2)
    world.run(1)
    world.provider.slots = 0
    world.run(899)
    pause = gathering(world).pause
    world.run(pause / 2)

    world.provider.slots = 3

    assert world.run_until(lambda: len(world.running) == 3, 21) < pause.total_seconds() / 2
    assert machines(world)["g-2"] == 3


def test_a_gang_too_large_for_the_cluster_releases_its_machines_and_retries_with_backoff():
    world, pauses = Queue(impatient(count=2), slots=1), []

    for rounds in range(1, 4):
        world.run_until(lambda rounds=rounds: gathering(world).rounds == rounds, 1000)
        pauses.append(gathering(world).pause.total_seconds())
    world.run(21)

    assert all(20 * 2**n <= pause <= 40 * 2**n for n, pause in enumerate(pauses))
    assert not world.live and "3 times" in world.status().warnings[0]

    world.change(impatient(count=1))
    assert set(world.running) == {"g-0"} and not world.status().warnings


@pytest.mark.parametrize(
    ("count", "first"),
    [(2, ("a-0", "b-0")), pytest.param(4, ("a-0", "a-1", "b-0", "b-1"), marks=pytest.mark.slow)],
)
def test_two_gang_scheduled_jobs_that_each_hold_machines_the_other_needs_both_finish_eventually(
    count, first
):
    world = Queue(impatient("a", count), impatient("b", count), slots=count, first=first)
    world.run(LIMIT - 1)
    assert world.placed == set(first) and not world.running

    for _ in "ab":
        world.run_until(lambda: len(world.running) == count, 10 * LIMIT)
        world.exit(*world.running)

    assert set(world.states.values()) == {"succeeded"}


def test_a_slow_setup_or_image_pull_does_not_trigger_a_gangs_timeout_for_getting_all_its_machines():
    world = Queue(impatient(setup="install"), slots=2)
    world.provider.slots, world.provider.pulling = 3, {"g-2"}
    world.exit("g-0")

    world.run(3 * LIMIT)
    world.provider.pulling = set()
    world.run(3 * LIMIT)
    world.exit("g-1", "g-2")

    assert machines(world) == {"g-0": 1, "g-1": 2, "g-2": 3} and len(world.running) == 3


def test_a_gang_resumes_from_its_checkpoints_after_timing_out_waiting_for_a_replacement_machine():
    world = Queue(impatient(count=2, outputs=("ckpt",), retries=1), slots=2)
    world.run(3 * LIMIT)
    world.provider.slots = 1
    world.lose("g-1")

    world.run(LIMIT - 1)
    assert machines(world)["g-0"] == 1
    assert "besides `outputs`, only 2 GB of the files there move" in world.told("warning")[-1]
    world.run(1)
    assert "g-0" not in machines(world)
    assert world.fetches == {"g-0": ("ckpt", ALL_MADE), "g-1": ("ckpt",)}
    world.provider.slots = 2
    world.run_until(lambda: len(world.running) == 2, LIMIT)

    assert world.node("g-0").life.resumes == "/results/g-0" and world.node("g-0").life.tries == 1


def test_files_that_a_job_created_are_chosen_for_fetching_newest_first_up_to_a_size_limit(
    tmp_path, monkeypatch
):
    work = tmp_path / "work"
    work.mkdir()
    (tmp_path / "code.list").write_text("train.py\0")
    for age, (name, size) in enumerate({"train.py": 1, "new": 6, "old": 6, "small": 1}.items()):
        (work / name).write_bytes(bytes(size))
        os.utime(work / name, (0, 2**32 - age))
    files.mark_outputs_unfetched(str(tmp_path), ["model.pt"])
    monkeypatch.setattr(files, "CARRIED_MAX", 10)

    paths, left = files.with_created_files(str(tmp_path), str(work), ["model.pt", ALL_MADE])
    files.mark_outputs_fetched(str(tmp_path), ["model.pt", ALL_MADE])

    assert (paths, left) == (["model.pt", "new", "small"], ["old"])
    assert files.files_outside_outputs(str(tmp_path), str(work)) == ["old"]


def test_files_in_the_folder_of_an_input_are_not_carried_to_the_next_machine():
    made = [(1, "state", 1), (2, "data/cache", 1), (3, "train.py", 1)]

    paths, _ = files.expand_all_made(
        [ALL_MADE, f"{ALL_MADE}/data"], made, sent={"train.py"}, links={}
    )

    assert paths == ["state"]


def test_a_gang_scheduled_job_keeps_machines_that_cost_nothing_while_it_waits_to_replace_a_lost_node():
    world = World(impatient(count=2), retry=SLOW_RETRIES)
    world.provider.capacity = 1
    world.lose("g-1")

    world.run(5 * LIMIT)

    assert machines(world) == {"g-0": 1}
    assert world.status("g-0").waits_for.endswith("keeps its machine and files until `stop g`")


def test_a_gang_scheduled_job_frees_its_hosts_after_waiting_too_long_for_the_rest():
    world = World(impatient(count=0), retry=SLOW_RETRIES)
    world.provider.script.create("g-1").play(refuses("no slot"), None)
    world.change(impatient(count=2))
    demand = RunDemand(world.cluster.clock, lambda: world.wanted, lambda: world.cluster.state)
    assert demand.needs_slot("g-0", "memory")

    world.run(LIMIT)

    assert not world.live and not demand.needs_slot("g-0", "memory")


def renting(*groups):
    world = World(providers=lambda now: [RentingProvider(now=now)], retry=SLOW_RETRIES)
    world.provider.capacity = 1
    world.change(*groups)
    world.run(1)
    return world


def test_a_gang_scheduled_job_that_could_not_get_all_its_machines_retries_the_missing_machine_first():
    world = renting(impatient(count=2))
    world.provider.capacity = 0

    world.run(10 * LIMIT)
    assert len(world.provider.ledger) == 1 and not world.live
    assert world.status("g-0").waits_for.startswith("its gang: g-1 must get a machine before")

    world.provider.capacity = None
    world.run_until(lambda: len(world.running) == 2, 130)


def test_a_gang_that_exceeds_its_quota_stops_renting_until_it_is_restarted():
    world = renting(impatient(count=2))

    world.run(100 * LIMIT)
    assert len(world.provider.ledger) == 3 and not world.live
    assert "it rents no more until `restart g`" in world.told("warning")[-1]
    assert world.status("g-1").waits_for.startswith("`restart g`")

    world.provider.capacity = None
    world.order("restart", "g")
    world.run_until(lambda: len(world.running) == 2, 1)


def test_increasing_the_gather_timeout_extends_the_deadline_of_a_gang_that_is_waiting_for_machines():
    world = Queue(impatient(), slots=2)
    world.run(LIMIT - 1)

    world.change(impatient(gather_timeout=2 * LIMIT))
    world.run(LIMIT)

    assert machines(world) == {"g-0": 1, "g-1": 2, "g-2": 3}
    assert world.status("g-0").until == after(2 * LIMIT)


@pytest.mark.parametrize("end", [lambda w: w.order("stop", "g"), lambda w: w.change(group("g"))])
def test_stopping_or_dissolving_a_gang_ends_its_wait_for_machines(
    end,
):
    world = Queue(impatient(), slots=2)
    world.run(LIMIT / 2)

    end(world)

    assert not world.cluster.state.gatherings


def test_a_gang_waiting_for_machines_keeps_its_deadlines_across_reconciler_restarts():
    world = Queue(impatient(), slots=2)
    world.run(LIMIT / 2)

    world.take_over(down=LIMIT / 4)
    assert world.status("g-0").until == after(LIMIT)
    world.provider.slots = 0
    world.run(LIMIT / 4)
    until = world.status("g-0").until
    world.take_over(down=1)

    assert machines(world) == {"g-2": 3} and world.status("g-0").until == until


def test_a_job_that_got_all_its_machines_during_a_reconciler_outage_does_not_time_out():
    world = Queue(impatient(), slots=2)
    world.provider.slots = 3

    world.take_over(down=2 * LIMIT)

    assert machines(world) == {"g-0": 1, "g-1": 2, "g-2": 3} and len(world.running) == 3


def test_a_restarted_reconciler_gives_an_overdue_gang_scheduled_job_30_more_seconds_to_get_its_machines():
    world = Queue(impatient(), slots=2)

    world.take_over(down=2 * LIMIT)
    assert world.status("g-0").until == after(2 * LIMIT + 30)
    world.run_until(lambda: gathering(world).released, 30)
    world.provider.slots = 0
    world.run_until(lambda: not gathering(world).released, LIMIT)
    world.take_over(down=1)

    assert (
        "could not get all its machines, and released those that it had (once)"
        in world.status().warnings[0]
    )


def test_the_timeout_for_getting_all_machines_must_be_positive_and_requires_gang_scheduling():
    with pytest.raises(ShapeError, match="gather_timeout must be a duration above 0"):
        shape(impatient(gather_timeout=0)).expand()
    with pytest.raises(ShapeError, match="only a gang waits"):
        shape(job(gather_timeout=5)).expand()
    with pytest.raises(ShapeFileError, match="add together = true"):
        Group("g", command="run", gather_timeout="1h")
    made = Group("g", command="run", together=True, gather_timeout="1h")
    assert made.gather_timeout == timedelta(hours=1)


@pytest.mark.parametrize(("says", "check"), BROKEN_GATHERINGS)
def test_invariant_checks_catch_a_mishandled_timeout_of_a_gang_scheduled_job_waiting_for_machines(
    says, check
):
    with pytest.raises(AssertionError, match=says):
        check()

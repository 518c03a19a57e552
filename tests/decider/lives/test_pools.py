"""With `reuse`, tasks take turns on the machines of a pool."""

from itertools import count

import pytest

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.first_state import build_takeover_state
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.store.writer import StoreWriter
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.executors.provider import MachineSpoiled
from tests.kits.background import SteppedRunner
from tests.kits.decider.broken.budget import HOUR, MINUTE, Rented
from tests.kits.decider.fleet import Fleet
from tests.kits.decider.lives_kit import World, job, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

FIRST, SECOND = "g.pool-0", "g.pool-1"


def sweep(count=3, parallel=1, **keys):
    keys = {"reuse": True, "setup": "install", "outputs": ("score",), **keys}
    return job(count=count, parallel=parallel, **keys)


def warm(*groups, kind=World, **options):
    """A world whose first machines are set up."""
    world = kind(*groups, **options)
    world.exit(*(node for node in world.running if ".pool" in node))
    return world


def finish(world):
    while world.running or world.run(60) or world.running:
        world.exit(*world.running)
    assert world.status().finished


def turns(world):
    return {node.node: node.runs_on for node in world.status().nodes if node.runs_on}


def machines(world):
    return [lease.identity.node for lease in world.provider.world.leases if not lease.machine]


def started(world):
    return [(one.identity.node, one.session.boot.start_swactor_command) for one in lives(world)]


def lives(world):
    return world.provider.lives.started


def waits(world):
    return {node.node: node.waits_for for node in world.status().nodes if node.waits_for}


def vanish(world, task):
    world.provider.remove(world.identity(task))
    world.lose(task)
    world.settle()


# -- turns ----------------------------------------------------------------------------------------


def test_machines_reused_across_tasks_run_setup_once_and_then_one_task_at_a_time():
    world = warm(sweep(4, 2))
    assert turns(world) == {"g-0": FIRST, "g-1": SECOND}

    world.exit("g-1")
    assert turns(world) == {"g-0": FIRST, "g-2": SECOND}
    finish(world)

    assert [node for node, command in started(world) if command == "install"] == [FIRST, SECOND]
    assert world.states == {f"g-{n}": "succeeded" for n in range(4)}
    assert (world.provider.world.creations(), world.live) == (2, frozenset())
    assert len(world.provider.lives.fetched) == 4


def test_a_machine_takes_its_next_task_only_after_fetching_outputs_and_cleaning_up_the_previous_task():
    world = warm(sweep(2, 2))
    world.order("stop", "g-1", SECOND)
    world.order("start", "g-1")
    world.provider.script.fetch("g-0").answer(msg.Fetching(), times=2)
    world.provider.script.destroy("g-0").unfinished(times=2)

    world.exit("g-0")
    assert waits(world)["g-1"] == "a machine of g.pool; `start g.pool` allows more"
    world.run_until(lambda: "g-1" in world.running, within=60)

    assert world.provider.world.story("g-0")[-3:] == ["destroy_lease"] * 3
    assert not world.status(SECOND).is_job


def test_a_pool_machine_with_no_task_left_is_destroyed_even_during_setup():
    world = World(sweep(2, 2))

    world.exit(FIRST)
    world.exit("g-0")

    assert (turns(world), machines(world)) == ({"g-1": FIRST}, [FIRST])


def test_the_machine_pool_resizes_when_the_parallel_setting_changes_and_lets_running_tasks_finish():
    world = warm(sweep(5, 1))

    world.change(sweep(5, 2))
    world.exit(SECOND)
    world.change(sweep(5, 1))
    assert turns(world) == {"g-0": FIRST, "g-1": SECOND}
    assert waits(world)[SECOND] == "the end of g-1"

    world.exit("g-1")
    assert (turns(world), machines(world)) == ({"g-0": FIRST}, [FIRST])


@pytest.mark.parametrize(("restart_on", "places"), [("same-machine", 1), ("new-machine", 2)])
def test_a_failed_task_is_retried_without_a_new_pool_machine(restart_on, places):
    world = warm(sweep(1, restart_on=restart_on))

    world.exit("g-0", code=1)
    finish(world)

    assert len({attempt for attempt, _ in world.commands("g-0")}) == places
    assert world.provider.world.creations() == 1


def test_an_idle_machine_is_kept_for_new_work_until_its_idle_timeout():
    world = warm(sweep(1, idle_timeout=10 * MINUTE))
    world.exit("g-0")
    world.run(9 * MINUTE)
    assert world.status().finished and world.cluster.converged
    assert waits(world) == {FIRST: "a task, or else its machine is released (idle_timeout)"}

    world.change(sweep(1, idle_timeout=10 * MINUTE, command="other"))
    world.exit("g-0")

    assert started(world) == [(FIRST, "install"), ("g-0", "run"), ("g-0", "other")]
    assert world.status(FIRST).until == world.now + 10 * MINUTE
    assert world.run_until(lambda: not world.live, within=3600) == 600


@pytest.mark.parametrize(("timeout", "stays"), [(MINUTE, 60), (MINUTE / 60, 30)])
def test_a_machine_is_not_idle_until_the_reports_of_its_use_end(timeout, stays):
    world = warm(sweep(1, idle_timeout=timeout))
    world.exit("g-0")

    for _ in range(10):
        world.order("use", FIRST)
        world.run(10)

    assert world.run_until(lambda: not world.live, within=3600) == stays - 10
    world.order("use", FIRST)
    assert not world.live


def test_a_pool_gets_its_first_machine_only_after_the_jobs_that_its_tasks_depend_on_have_succeeded():
    world = World(job("data", outputs=("set",)), sweep(2, after=("data",)), job("z", after=("g",)))
    assert machines(world) == ["data-0"]

    world.exit("data-0")
    assert world.running[FIRST].life.inputs == ()
    world.exit(FIRST)
    assert world.running["g-0"].life.inputs == ("/results/data-0",)
    finish(world)

    assert [node for node, _ in started(world)] == ["data-0", FIRST, "g-0", "g-1", "z-0"]


# -- faults ---------------------------------------------------------------------------------------


def test_a_lost_machine_is_replaced_and_only_its_task_runs_again():
    world = warm(sweep(2, 2, fetch_timeout=1))

    vanish(world, "g-1")
    finish(world)

    assert [len(world.commands(task)) for task in ("g-0", "g-1")] == [1, 2]
    assert world.states == {"g-0": "succeeded", "g-1": "succeeded"}


def test_a_task_does_not_use_up_a_retry_when_its_idle_pool_machine_turns_out_to_have_vanished():
    world = warm(sweep(1, idle_timeout=HOUR, restart="never"))
    world.exit("g-0")
    world.provider.remove(world.identity(FIRST))

    world.order("restart", "g-0")
    finish(world)

    assert (world.states["g-0"], len(world.commands(FIRST))) == ("succeeded", 2)


def test_a_machine_that_is_reported_lost_is_not_destroyed_while_a_task_still_runs_on_it():
    world = warm(sweep(1))

    world.lose(FIRST)
    world.run(HOUR)
    assert waits(world)[FIRST] == "the end of g-0"
    world.exit("g-0")

    assert (world.states["g-0"], world.live) == ("succeeded", frozenset())
    world.run(MINUTE)
    assert FIRST not in world.states


def test_a_failed_task_that_altered_shared_setup_files_is_retried_only_once_its_machine_is_destroyed():
    world = warm(sweep(2, 2, restart_on="new-machine"))
    world.exit("g-1")
    world.provider.script.destroy("g-0").fail(MachineSpoiled("it has changed lib/a.py"), times=2)
    world.provider.script.destroy(FIRST).unfinished(times=None)

    world.exit("g-0", code=1)
    world.run(HOUR / 6)
    assert not world.running
    assert waits(world)["g-0"] == "the end of the machine of g.pool-0"
    assert waits(world)[FIRST] != "the end of g-0"
    assert "takes no further task: it has changed lib/a.py" in world.told("progress")[-1]

    world.provider.script._lines.pop()
    finish(world)
    assert world.states == {"g-0": "succeeded", "g-1": "succeeded"}


def test_a_reusable_machine_is_destroyed_even_if_cleaning_up_after_its_last_task_keeps_failing():
    world = warm(sweep(1))
    world.provider.script.destroy("g-0", when=lambda _: machines(world)).refuse(times=None)

    world.exit("g-0")
    world.run(HOUR)

    assert (world.states, world.live) == ({"g-0": "succeeded"}, frozenset())


def test_a_tasks_machine_is_not_released_until_its_success_has_been_saved_to_disk(
    tmp_path,
):
    world = warm(sweep(1))
    record = StoredStateTracker(
        DriverView(world.cluster._driver), build_takeover_state(None, {}, world.cluster.desired)
    )
    (tmp_path / "disk").write_text("nothing can be written in here")
    writer = StoreWriter(RunStore(tmp_path / "disk/store.json"), record, None, SteppedRunner())
    world.cluster._actor.changed, world.executors.before = (
        writer.schedule_write_if_changed,
        writer.wait_until_stored,
    )
    writer.start()

    world.exit("g-0")
    world.run(HOUR / 2)
    writer.close(10)
    assert machines(world) == [FIRST]
    world.take_over(has_file=False)
    finish(world)

    assert (world.states, len(world.commands("g-0"))) == ({"g-0": "succeeded"}, 1)


def test_when_setup_fails_on_one_machine_of_a_pool_the_other_machine_runs_all_tasks():
    world = World(sweep(3, 2, retries=0))

    world.exit(FIRST, code=1)
    finish(world)

    assert world.states == {FIRST: "failed"} | {f"g-{n}": "succeeded" for n in range(3)}
    assert world.status().failure is None


@pytest.mark.parametrize("order", [("rerun", "g"), ("restart", "g.pool"), None])
def test_tasks_skipped_because_setup_failed_on_every_machine_are_run_once_setup_succeeds(
    order,
):
    world = World(sweep(3, 2, retries=0), job("z", after=("g",)))

    world.exit(FIRST, SECOND, code=1)

    status = world.status()
    assert (status.finished, status.counts.skipped, world.live) == (True, 4, frozenset())
    assert status.failure == "g.pool-0: `setup` exited with code 1"
    assert world.status("g-0").verdict.startswith("no machine of g.pool could be set up: `setup`")

    world.order(*order) if order else world.change(sweep(3, 2, setup="b"), job("z", after=("g",)))
    finish(world)
    assert {*world.states.values()} == {"succeeded"}


def test_a_run_succeeds_despite_a_failed_machine_setup_if_the_task_waiting_for_it_is_removed():
    world = warm(sweep(1, retries=0))
    world.exit("g-0")
    world.change(sweep(2, retries=0))
    world.exit(FIRST, code=1)

    world.change(sweep(1, retries=0))

    assert (world.status().finished, world.status().failure) == (True, None)


def test_a_run_ends_when_its_remaining_tasks_need_a_service_whose_prerequisite_job_failed():
    tasks = sweep(env={"DB": "address:db-0"})
    world = World(job("data", restart="never"), service("db", after=("data",)), tasks)

    world.exit("data-0", code=1)

    assert (world.status().finished, world.live) == (True, frozenset())


# -- changes and orders ---------------------------------------------------------------------------


def test_restarting_a_reusable_machine_lets_its_task_finish_and_then_reruns_setup_on_that_machine():
    world = warm(sweep(2))

    world.order("restart", "g.pool")
    finish(world)

    assert [node for node, _ in started(world)] == [FIRST, "g-0", FIRST, "g-1"]
    assert world.provider.world.creations() == 1


@pytest.mark.parametrize(
    ("then", "starts", "rented"),
    [
        (sweep(2, command="b"), [("g-0", "b"), ("g-1", "b")], 1),
        (sweep(2, setup="b"), [(FIRST, "b"), ("g-0", "run"), ("g-1", "run")], 1),
        (sweep(2, retries=7), [("g-1", "run")], 1),
        (
            sweep(2, shape=msg.DesiredNodeShape(gpu_name="H100")),
            [(FIRST, "install"), ("g-0", "run"), ("g-1", "run")],
            2,
        ),
        (
            sweep(2, reuse=False),
            [("g-0", "install"), ("g-0", "run"), ("g-1", "install"), ("g-1", "run")],
            3,
        ),
    ],
)
def test_editing_a_group_that_reuses_machines_reruns_only_the_setups_and_tasks_affected_by_the_edit(
    then, starts, rented
):
    world = warm(sweep(2))

    world.change(then)
    finish(world)

    assert (started(world)[2:], world.provider.world.creations()) == (starts, rented)
    assert not world.live


def test_a_succeeded_task_is_not_rerun_when_the_machine_reuse_setting_is_turned_on():
    world = World(sweep(2, reuse=False))
    world.exit("g-0")
    world.exit("g-0")

    world.change(sweep(2))
    finish(world)

    assert started(world)[3:] == [(FIRST, "install"), ("g-1", "run")]


def test_stopping_a_task_pool_frees_its_machines_and_starting_it_resumes_the_interrupted_task():
    world = warm(sweep(2))
    world.exit("g-0")

    world.order("stop", "g")
    assert not world.live
    world.order("start", "g")
    finish(world)

    assert [node for node, _ in started(world)[3:]] == [FIRST, "g-1"]
    assert lives(world)[-1].session.life.resumes == "/results/g-1"


def test_shutdown_stops_a_task_on_a_reused_machine_before_the_service_that_the_task_depends_on():
    world = warm(service("db"), sweep(env={"DB": "address:db-0"}))
    world.slow(world.provider.script.stop("g-0"), 2)

    world.cluster.tell(msg.Drain())
    world.run(1)
    assert set(world.running) == {"db-0", "g-0"}

    world.run(2)
    assert not world.running


def test_a_drain_stops_a_pool_task_and_fetches_its_outputs_before_destroying_its_machine():
    world = warm(service("db"), sweep(env={"DB": "address:db-0"}))
    world.provider.world.forget()

    world.cluster.tell(msg.Drain())
    world.settle()

    calls = [(call.identity.node, call.kind.value) for call in world.provider.world.calls()]
    assert [call for call in calls if call[0] != "db-0"] == [
        ("g-0", "stop_command"),
        ("g-0", "fetch_outputs"),
        ("g-0", "destroy_lease"),
        (FIRST, "destroy_lease"),
    ]
    assert calls[0] == ("g-0", "stop_command") and not world.cluster.state.nodes


# -- money ----------------------------------------------------------------------------------------


def test_the_cost_of_a_pool_task_covers_only_its_own_time_on_the_shared_machine():
    world = Rented(sweep(2), prices=(2.0,))
    for node, hours in ((FIRST, 1), ("g-0", 2), ("g-1", 3)):
        world.run(hours * HOUR * (0.5 if node == FIRST else 1))
        world.exit(node)

    assert [world.status(task).cost for task in ("g-0", "g-1")] == [4, 6]
    assert world.status().spend.total == pytest.approx(world.provider.cost)


def test_the_hourly_budget_limits_the_pool_size_and_all_tasks_still_run():
    world = warm(sweep(3, 2), kind=Rented, budget=msg.Budget(per_hour=1.5))
    assert waits(world)[SECOND].startswith("enough budget.per_hour")

    finish(world)

    assert len(world.provider.ledger) == 1


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_machine_pool_stays_within_the_total_budget_even_if_fetching_outputs_keeps_failing(
    is_slow,
):
    world = warm(sweep(), kind=Rented, budget=msg.Budget(total=1, margin=MINUTE))
    if is_slow:
        world.provider.script.fetch().refuse(times=None)

    world.run(2 * HOUR)

    assert (len(world.told("fetched")), world.live) == (not is_slow, frozenset())
    assert 0.98 < world.provider.cost < 1


# -- bad hosts ------------------------------------------------------------------------------------


def on_a(_index, host):
    return host == "a"


def test_a_sweep_that_reuses_machines_stops_using_a_failing_host_and_completes_every_task():
    world = Fleet(sweep(6, 2, retries=1), fails=on_a)

    world.work()

    assert world.results == {"succeeded": 6}
    assert len(world.jobs_on("a") - {FIRST}) == 3


def test_the_last_task_of_a_sweep_moves_to_a_new_host_if_it_keeps_failing_on_the_only_machine_left():
    world = Fleet(sweep(2, 2, retries=3), fails=on_a, seconds=0)

    world.work()

    assert (world.results, world.starts("g-0")) == ({"succeeded": 2}, "aaaab")


def test_a_setup_that_fails_only_on_one_host_is_tried_on_another():
    world = Fleet(sweep(4, 2, retries=0), fails=lambda *_: False)
    world.unfit = "a"

    world.work()

    assert (world.results, world.starts(FIRST)) == ({"succeeded": 4}, "ac")


# -- takeover, traces and the status --------------------------------------------------------------


class Unbegun(World):
    __init__ = SteppingWorld.__init__


def step(world):
    """One call whose answer the driver has not read yet, or else the end of a command."""
    world.cluster.drive()
    return world.pump() or any(world.provider.exit(world.identity(n)) for n in world.running)


def test_restarting_the_reconciler_at_any_step_of_a_sweep_repeats_neither_machine_setup_nor_any_task():
    for steps in count():
        world = Unbegun(shape(sweep(2)), retry=NO_JITTER)
        if not all(step(world) for _ in range(steps)):
            break

        world.take_over()
        finish(world)

        assert started(world) == [(FIRST, "install"), ("g-0", "run"), ("g-1", "run")], steps
        assert world.states == {"g-0": "succeeded", "g-1": "succeeded"} and not world.live
    assert steps > 20


def test_a_new_reconciler_keeps_a_running_task_on_its_pool_machine():
    world = World(sweep(2, 2))
    world.exit(FIRST)

    world.take_over()

    assert (turns(world), waits(world)["g-1"]) == ({"g-0": FIRST}, "a machine of g.pool")
    finish(world)
    assert len(lives(world)) == 4


def test_a_new_reconciler_reruns_no_pool_task_even_if_the_state_file_is_lost():
    world = warm(sweep(3, 2))
    world.provider.exit(world.identity("g-1"))

    world.take_over(has_file=False)
    world.exit(SECOND)
    assert turns(world) == {"g-0": FIRST, "g-2": SECOND}
    finish(world)

    assert [len(world.commands(f"g-{n}")) for n in range(3)] == [1, 1, 1]
    assert world.states == {f"g-{n}": "succeeded" for n in range(3)} and not world.live
    assert sorted(one.split()[0] for one in world.told("fetched")) == ["g-0", "g-1", "g-2"]


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_reconciler_restarted_from_an_outdated_state_file_does_not_rerun_a_task_that_is_running(
    is_ready,
):
    world = (warm if is_ready else World)(sweep(2))
    old = world.stored()
    while "g-1" not in world.running:
        world.exit(*world.running)

    world.take_over(old_file=old)
    assert turns(world) == {"g-1": FIRST}
    finish(world)

    assert (len(world.commands("g-1")), world.states["g-1"]) == (1, "succeeded")
    assert not world.provider.world.doubles and not world.live


@pytest.mark.parametrize(
    ("then", "has_notes"),
    [
        (sweep(2, 2), False),
        (sweep(2, 2, setup="other"), True),
        (sweep(2, 2, shape=msg.DesiredNodeShape("other")), True),
    ],
)
def test_after_the_state_file_is_lost_no_task_starts_until_machines_with_unknown_tasks_are_destroyed(
    then, has_notes
):
    world = warm(sweep(2, 2))
    if not has_notes:
        world.provider.turns.clear()
    world.provider.script.destroy(FIRST).unfinished(times=None)
    world.cluster._driver.set_desired_shape(shape(then, generation=2), world.now)
    world.provider.close = lambda: None  # It would clear the script.

    world.take_over(has_file=False)
    world.exit(SECOND)
    assert world.states["g-1"] == "starting"

    world.provider.script.clear()
    world.run(60)
    finish(world)
    assert not any(life.session.life.resumes for life in lives(world))


def test_a_reusable_machine_is_replaced_when_it_reports_the_end_of_an_unknown_command():
    world = World(sweep(1))
    world.provider.script.stop(FIRST).answer(msg.LifeEnd(7, msg.EndCause.EXIT, "", 0), effect=True)

    finish(world)

    assert (world.states, len(world.commands(FIRST))) == ({"g-0": "succeeded"}, 2)


def test_the_trace_of_a_run_that_reuses_machines_replays_to_the_same_state(tmp_path):
    world = Unbegun(shape(sweep(2)), retry=NO_JITTER)
    trace = TraceWriter(tmp_path / "trace", shape=shape(sweep(2)), policy=NO_JITTER, started_at=T0)
    world.cluster.record(trace)
    world.provider.script.destroy("g-0").fail(MachineSpoiled("it is full"))
    finish(world)
    trace.close()

    header, *lines = read_trace(trace.path)
    replay = Replay(header)
    list(replay.run(lines))

    assert (replay.difference, replay.state) == (None, world.cluster.state)


def test_status_shows_what_each_task_and_each_machine_of_a_pool_is_waiting_for():
    world = World(sweep(3, 2))
    assert world.states == {
        "g-0": "starting", "g-1": "starting", "g-2": "queued", FIRST: "setup", SECOND: "setup",
    }  # fmt: skip

    world.exit(FIRST)

    assert waits(world) == {
        "g-1": "a machine of g.pool",
        "g-2": "its turn (parallel = 2)",
        FIRST: "the end of g-0",
        SECOND: "its setup",
    }
    assert [node.node for node in world.status().nodes if node.is_job] == ["g-0", "g-1", "g-2"]
    finish(world)
    assert (world.status().counts.wanted, world.status().counts.succeeded) == (3, 3)

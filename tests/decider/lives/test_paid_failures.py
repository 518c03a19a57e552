"""Without `max_failures`, a sweep that has only failed stops renting machines."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import AddRows
from cluster_reconciler.decider.orders.nodes import apply_node_request
from cluster_reconciler.messages import OrderNodes, ShapeError
from cluster_reconciler.messages.lifecycle import Prune, Pruned
from tests.kits.decider.lives_kit import gang, grid, job
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.decider.situations import situation_of

pytestmark = pytest.mark.usefixtures("quiet_log")


def rented(count=12, **keys):
    return replace(job(count=count, **{"parallel": 2, "retries": 0, **keys}), provider="spot")


def started(*groups, **slots):
    world = Several(*groups, **slots)
    world.run(20)
    world.exit(*(node for node in world.on("spot") if "pool" in node))
    return world


def fail(world, *numbers):
    for number in numbers:
        world.exit(f"g-{number}", code=1)


def add_rows(world, values):
    world.cluster.tell(AddRows("g", grid(*values).matrix))
    world.run(20)


def count(world, state):
    return [*world.states.values()].count(state)


def results(world):
    return [event.result for event in world.cluster.events if event.result]


@pytest.mark.parametrize(
    ("keys", "tasks"), [({}, 4), ({"max_failures": 12}, 12), ({"max_failures": 1}, 2)]
)
def test_a_mistyped_script_is_tried_by_few_tasks_unless_max_failures_is_set(keys, tasks):
    world = started(rented(retries=3, **keys))

    world.work(broken=("spot",))

    assert len(world.at["spot"].lives.started) == 4 * tasks
    assert (count(world, "failed"), count(world, "skipped")) == (tasks, 12 - tasks)
    assert world.status().finished


@pytest.mark.parametrize("reuse", [False, True])
def test_waiting_tasks_are_held_until_a_slow_task_succeeds(reuse):
    world = started(rented(reuse=reuse))
    fail(world, 1, 2, 3)
    assert world.on("spot") == ["g-0"]
    assert "a first success" in world.status("g-4").waits_for
    assert "skipped" not in (*world.states.values(), *results(world))

    world.exit("g-0")
    world.work(broken=("spot",) * (not reuse))

    assert count(world, "skipped") == 0 and world.status().finished


def test_they_are_skipped_once_the_last_running_task_has_failed():
    world = started(rented(), job("h", after=("g",)))

    fail(world, 1, 2, 3, 0)

    assert results(world).count("skipped") == count(world, "skipped") == 9
    assert "`max_failures`" in world.status("g-4").verdict
    with pytest.raises(ShapeError, match="max_failures"):
        apply_node_request(situation_of(world), OrderNodes("restart", ("g-4",)))


def test_rows_that_are_added_later_are_held_and_then_reported_as_skipped():
    world = started(rented(0, open_matrix=True))
    add_rows(world, "abcd")
    fail(world, 1, 2, 3)
    add_rows(world, "e")
    assert "a first success" in world.status("g-4").waits_for

    fail(world, 0)
    add_rows(world, "f")

    assert results(world).count("skipped") == 2


def test_a_pruned_trial_releases_them():
    rows = grid(*"abcdef").matrix
    prune = Prune(after=1, minimize="loss")
    keys = {"prune": prune, "scalars": {"step": "step {}", "loss": "loss {}"}}
    world = started(replace(rented(6, **keys), matrix=rows))
    fail(world, 1, 2, 3)

    trial, cause = world.node("g-0"), Pruned("loss", 1, 9, rank=3, among=3)
    order = OrderNodes("cancel", ("g-0",), attempt=trial.attempt, life=trial.life.number)
    world.cluster.tell(replace(order, pruned=cause))
    world.run(20)

    assert world.on("spot") == ["g-4", "g-5"]


@pytest.mark.parametrize(
    "repair",
    [
        lambda world: world.change(rented(command="fixed")),
        lambda world: world.change(rented(max_failures=12)),
        lambda world: world.order("restart", "g-0", "g-1", "g-2"),
    ],
    ids=["a fix", "a limit", "restart"],
)
def test_the_skipped_tasks_run_after(repair):
    world = started(rented(parallel=1))
    fail(world, 0, 1, 2)
    assert count(world, "skipped") == 9

    repair(world)
    world.work()

    assert world.states["g-11"] == "succeeded"


def test_a_free_provider_runs_every_task():
    world = started(replace(rented(), provider="lab"), lab=2)

    world.work(broken=("lab",))

    assert count(world, "failed") == 12


def test_a_gang_and_its_retries_are_not_limited():
    world = started(replace(gang(count=4, retries=1), provider="spot"))

    world.work(broken=("spot",))

    assert (count(world, "failed"), len(world.at["spot"].lives.started)) == (4, 8)


def test_failures_on_a_free_provider_do_not_keep_a_list_from_renting():
    world = started(sweep(8, "lab", entry("spot", parallel=1, wait=200), retries=0), lab=1)
    fail(world, 0, 1, 2)

    world.run(300)

    assert world.on("spot") and count(world, "skipped") == 0


def test_a_list_rents_little_if_the_command_fails_everywhere():
    world = started(sweep(20, "lab", entry("spot", parallel=1), retries=0), lab=1)

    world.work(broken=("lab", "spot"))

    assert len(world.at["spot"].lives.started) == 3
    assert count(world, "skipped") and world.status().finished


def test_a_list_goes_on_if_only_its_paid_provider_is_broken():
    world = started(sweep(8, "lab", entry("spot", parallel=1), retries=0), lab=1)
    for _ in range(3):
        world.exit(*world.on("spot"), code=1)

    world.work(broken=("spot",))

    assert count(world, "skipped") == 0 and world.status().finished

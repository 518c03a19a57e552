"""Tasks that write one output in one `workdir` take turns."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import DesiredNodeShape
from cluster_reconciler.messages.turns import parallel_conflict, shared_output
from tests.kits.decider.lives_kit import World, job, refuses, service

pytestmark = pytest.mark.usefixtures("quiet_log")

HERE = DesiredNodeShape(options={"workdir": "/project"})
GRID = tuple({"lr": lr, "seed": seed} for lr in "12" for seed in "12")


def sweep(*outputs, rows=GRID, **keys):
    keys = {"count": len(rows) or 3, "shape": HERE, **keys}
    return replace(job(outputs=outputs, **keys), matrix=rows)


@pytest.mark.parametrize(
    ("group", "shared"),
    [
        (sweep("model.pt"), "model.pt"),
        (sweep("$lr-$seed.pt", "log"), "log"),
        (sweep("$lr.pt"), "$lr.pt"),
        (sweep("$lr-$seed.pt", "*.log"), ""),
        (sweep("runs/", command='train --out "./runs/lr=$lr/${seed}"'), ""),
        (sweep("runs", command="train --out runs/$lr --seed $seed"), "runs"),
        (sweep("runs", command="train --from old-runs/$lr-$seed"), "runs"),
        (sweep("runs", rows=()), "runs"),
        (sweep("runs", rows=(), command="train runs/$CLUSTER_RECONCILER_INDEX"), ""),
        (sweep("runs", rows=(), command="train runs/$USER"), "runs"),
        (sweep("model.pt", rows=(), count=0, open_matrix=True), "model.pt"),
        (sweep("$lr.pt", rows=(), count=0, open_matrix=True), ""),
        (sweep("model.pt", rows=GRID[:1]), ""),
        (sweep("model.pt", rows=(), together=True), ""),
        (sweep("model.pt", shape=DesiredNodeShape()), ""),
        (service(count=2, outputs=("log",), shape=HERE), ""),
    ],
)
def test_which_output_is_shared(group, shared):
    assert shared_output(group) == shared


@pytest.mark.parametrize("reuse", [False, True])
def test_tasks_run_one_at_a_time_and_the_status_names_the_way_out(reuse):
    world = World(sweep("model.pt", reuse=reuse))
    world.exit(*(node for node in world.running if "pool" in node))

    for number in range(3):
        assert sorted(world.running) == [f"g-{number}"]
        assert "'model.pt' in one workdir; with `copy`" in world.status("g-3").waits_for
        world.exit(f"g-{number}")
    world.exit("g-3")

    assert world.status().finished


def test_a_turn_lasts_until_the_outputs_are_fetched():
    world = World(sweep("model.pt"))
    fetch, world.provider.fetch_outputs = world.provider.fetch_outputs, _fails
    world.exit("g-0")
    world.run(30)
    assert sorted(world.running) == []

    world.provider.fetch_outputs = fetch
    world.run(60)

    assert sorted(world.running) == ["g-1"]


def _fails(*_):
    refuses("the host does not answer")(None, None)


def test_running_tasks_go_on_when_turns_begin_and_the_next_waits_for_all():
    world = World(sweep("model.pt", parallel=2))

    world.take_over(edited=replace(world.cluster.shape, groups=(sweep("model.pt"),), generation=2))
    assert sorted(world.running) == ["g-0", "g-1"]
    world.exit("g-0")
    assert sorted(world.running) == ["g-1"]
    world.exit("g-1")

    assert sorted(world.running) == ["g-2"]


def test_only_parallel_above_one_conflicts_with_turns():
    assert parallel_conflict(sweep("model.pt", parallel=1)) is None
    assert "would all write 'model.pt'" in parallel_conflict(sweep("model.pt", parallel=2))[0]

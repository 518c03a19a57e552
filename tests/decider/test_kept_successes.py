"""Other resources for a job repeat nothing that has succeeded."""

import pytest

from cluster_reconciler.messages import DesiredNodeShape, EndpointLookup, NotFetched
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = pytest.mark.usefixtures("quiet_log")

LONGER = DesiredNodeShape(options={"time": "2h"})


@pytest.mark.parametrize(
    ("shape", "starts"),
    [
        (LONGER, 1),
        (DesiredNodeShape(disk_gb=99, options={"gpu": "2", "enable": "gpu"}), 1),
        (DesiredNodeShape(options={"pod_disk_gb": "20"}), 1),
        (DesiredNodeShape(image="other", options={"time": "2h"}), 2),
        (DesiredNodeShape(options={"dataset": "other"}), 2),
    ],
)
def test_a_succeeded_job_reruns_for_a_new_image_but_not_for_new_resources(shape, starts):
    world = World(job(count=3, restart="never"))
    world.exit("g-0")
    world.exit("g-1", code=1)

    world.change(job(count=3, restart="never", shape=shape))
    world.run(5)

    assert [len(world.commands(f"g-{n}")) for n in range(3)] == [starts, 2, 2]
    world.exit(*world.running)
    assert set(world.states.values()) == {"succeeded"} and world.status().finished


@pytest.mark.parametrize("by", ["restart", "command"])
def test_a_succeeded_job_uses_changed_resources_when_it_next_runs(by):
    world = World(job(count=2))
    world.exit("g-0")
    world.change(job(count=2, shape=LONGER))

    if by == "restart":
        world.order("restart", "g-0")
    else:
        world.change(job(count=2, shape=LONGER, command="new"))

    assert "g-0" in world.running and world.node("g-0").record.desired.shape == LONGER


@pytest.mark.parametrize(("done", "starts"), [(["g-0"], 2), (["g-0", "g-1"], 1)])
def test_changing_the_resources_of_a_gang_scheduled_job_reruns_all_its_nodes_unless_all_had_succeeded(
    done, starts
):
    world = World(gang(count=2))
    world.exit(*done)

    world.change(gang(count=2, shape=LONGER))
    world.run(5)

    assert [len(world.commands(f"g-{n}")) for n in range(2)] == [starts, starts]


def test_a_resource_change_reruns_a_job_whose_outputs_were_lost():
    world = World(job(outputs=("a",)))
    world.provider.script.fetch("g-0").play(lambda *_: NotFetched("the disk is full"))
    world.exit("g-0")
    assert world.states == {"g-0": "failed"}

    world.change(job(outputs=("a",), shape=LONGER))

    assert world.states == {"g-0": "running"}


def test_replacing_a_node_that_never_ran_does_not_count_as_a_restart():
    world = World(job(count=0))
    world.provider.script.lookup("g-0").play(lambda *_: EndpointLookup(is_queued=True), None)
    world.change(job())

    world.change(job(shape=LONGER))

    assert world.node("g-0").attempt == 2
    assert (world.states, world.status("g-0").restarts) == ({"g-0": "starting"}, 0)

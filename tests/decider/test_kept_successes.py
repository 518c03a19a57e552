"""Other resources or supervision for a job repeat nothing that has succeeded."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import (
    DesiredNodeShape,
    EndpointLookup,
    Lifecycle,
    NotFetched,
)
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

LONGER = DesiredNodeShape(options={"time": "2h"})
LIMITED = {"time_limit": timedelta(hours=1)}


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


def end_setups_of_pools(world):
    world.exit(*(node for node in world.running if ".pool" in node))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, LIMITED),
        (LIMITED, {}),
        ({}, {"silence_limit": timedelta(hours=1)}),
        (LIMITED, {"time_limit": timedelta(hours=2)}),
        ({"restart_on": "new-machine"}, {"restart_on": "new-machine", **LIMITED}),
        ({"reuse": True, "parallel": 2}, {"reuse": True, "parallel": 2, **LIMITED}),
        ({}, {"restart_on": "new-machine"}),
        ({}, {"restart": "on-failure"}),
    ],
)
def test_other_supervision_restarts_only_unfinished_jobs_and_no_later_step(before, after):
    def groups(keys):
        keys = {"restart": "never", "count": 2, **keys}
        return job(**keys), job("done", **keys), job("later", after=("done",))

    world = World(*groups(before))
    end_setups_of_pools(world)
    world.exit("g-0", "done-0", "done-1")
    world.exit("later-0")

    world.change(*groups(after))
    world.run(5)
    end_setups_of_pools(world)

    assert set(world.running) == {"g-1"}
    assert {world.states[name] for name in ("g-0", "done-0", "later-0")} == {"succeeded"}
    assert world.node("g-1").record.desired.boot == groups(after)[0].boot


@pytest.mark.parametrize(
    ("keys", "starts"),
    [
        ({"stop_time": timedelta(seconds=30)}, 1),
        ({"stop_signal": "INT", "before_stop": "save"}, 1),
        ({"stdout_sources": ("log",), "verify_time": timedelta(seconds=5)}, 1),
        ({"shell": "bash"}, 2),
        ({"verify_commands": ("prepare",)}, 2),
        ({"lifecycle": Lifecycle(restart="always")}, 2),
    ],
)
def test_a_success_is_repeated_only_for_a_key_that_may_change_it_or_as_a_service(keys, starts):
    world = World(group := job(count=2))
    world.exit("g-0")

    world.change(replace(group, boot=replace(group.boot, **keys)))
    world.run(5)

    assert [len(world.commands(f"g-{n}")) for n in range(2)] == [starts, 2]


@pytest.mark.parametrize(("done", "starts"), [(["g-0"], 2), (["g-0", "g-1"], 1)])
def test_a_time_limit_restarts_a_gang_unless_all_of_it_has_succeeded(done, starts):
    world = World(gang(count=2))
    world.exit(*done)

    world.change(gang(count=2, **LIMITED))
    world.run(5)

    assert [len(world.commands(f"g-{n}")) for n in range(2)] == [starts, starts]

"""Results that a run learns of late: from the time without a reconciler, or from an earlier start."""

import pytest

from cluster_reconciler.actors.driver.interfaces import KeepResults
from cluster_reconciler.actors.testing.words import shape
from tests.kits.decider.lives_kit import World, gang, grid, job, refuses

pytestmark = pytest.mark.usefixtures("quiet_log")


def resume(world, group, exits):
    """Take the run over with `group`, after nodes have exited unseen with these codes."""
    edited = shape(group, generation=2).canonical()
    stored = world.resumed(edited)
    world.provider.world._sessions.clear()
    for node, code in exits.items():
        assert world.provider.exit(world.identity(node), code)
    world.take_over(60, old_file=stored, edited=edited)
    world.run(120)


def commands(world, node="g-0"):
    return [command for _, command in world.commands(node)]


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_an_edit_at_a_resume_repeats_only_the_jobs_that_had_not_succeeded(restart_on):
    world = World(job(count=3, restart_on=restart_on))

    resume(world, job(count=3, restart_on=restart_on, command="new"), {"g-0": 0, "g-1": 1})

    assert world.states["g-0"] == "succeeded"
    assert [commands(world, f"g-{n}") for n in range(3)] == [["run"], *[["run", "new"]] * 2]


def test_a_later_edit_repeats_the_success_that_a_resume_has_kept():
    world = World(job())
    resume(world, job(command="new"), {"g-0": 0})

    world.change(job(command="newer"))

    assert commands(world) == ["run", "newer"]


@pytest.mark.parametrize(("code", "expected"), [(0, ["run"]), (1, ["run", "new"])])
def test_an_edited_gang_waits_for_the_result_of_its_slowest_member(code, expected):
    world = World(gang(count=2))
    world.provider.script.stop("g-1").play(refuses("busy"), 1)

    resume(world, gang(count=2, command="new"), {"g-0": 0, "g-1": code})

    assert commands(world) == commands(world, "g-1") == expected


@pytest.mark.parametrize("group", [job(retries=0), gang(retries=0), job(retries=0, reuse=True)])
@pytest.mark.parametrize(("exits", "starts"), [({"g-0": 1}, 2), ({}, 1)])
def test_resuming_reruns_only_jobs_that_had_already_failed(group, exits, starts):
    world = World(group)
    world.exit(*(node for node in world.running if ".pool" in node))  # The setup.
    resume(world, group, exits)

    world.exit("g-0", code=1)
    world.run(120)

    assert (world.states["g-0"], len(commands(world))) == ("failed", starts)


def test_a_row_whose_success_was_taken_in_does_not_run_when_it_is_added():
    earlier, world = World(grid("a", "b")), World(grid("a"))
    earlier.exit("g-1")
    done = earlier.node("g-1")
    rows = earlier.cluster.desired.rows
    world.cluster.tell(KeepResults(rows, ((done.record.desired, done.life, None),)))
    world.settle()

    world.change(grid("a", "b"))

    assert (world.states["g-1"], commands(world, "g-1")) == ("succeeded", [])

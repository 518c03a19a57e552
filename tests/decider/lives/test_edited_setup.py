"""A machine repeats its `setup` before it runs code in which a file of that setup was edited."""

import pytest

from cluster_reconciler.messages import OrderNodes
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = pytest.mark.usefixtures("quiet_log")


def set_up(group):
    world = World(group, code={"g": "old"})
    world.exit(*world.running)
    return world


def edit(world, verb="update", setup="prep"):
    names = () if verb == "spare" else ("g",)
    outdated = (("g", setup, "old"),)
    world.cluster.tell(OrderNodes(verb, names, {"g": "new"}, outdated_setups=outdated))
    world.settle()


def started(world):
    sessions = (life.session for life in world.provider.lives.started)
    return [f"{one.boot.start_swactor_command} {one.life.code}" for one in sessions]


@pytest.mark.parametrize("reuse", [False, True])
@pytest.mark.parametrize("verb", ["update", "restart"])
def test_the_setup_runs_once_more_on_the_same_machine(verb, reuse):
    world = set_up(job(setup="prep", reuse=reuse))

    edit(world, verb)
    world.exit(*world.running)

    assert started(world) == ["prep old", "run old", "prep new", "run new"]
    assert world.provider.world.creations() == 1


@pytest.mark.parametrize("reuse", [False, True])
def test_a_setup_that_runs_during_the_edit_is_repeated(reuse):
    world = World(job(setup="prep", reuse=reuse), code={"g": "old"})

    edit(world)
    for _ in range(3):
        world.exit(*world.running)

    assert started(world) == ["prep old", "prep new", "run new"]


def test_every_member_of_a_gang_repeats_its_setup():
    world = set_up(gang(count=2, setup="prep", restart_on="same-machine"))

    edit(world)
    world.exit(*world.running)

    assert started(world)[4:] == ["prep new", "prep new", "run new", "run new"]


def test_another_setup_is_not_repeated():
    world = set_up(job(setup="clone"))

    edit(world)

    assert started(world) == ["clone old", "run old", "run new"]


def test_without_a_restart_a_retry_keeps_the_old_setup_until_the_job_gets_the_new_code():
    world = set_up(job(setup="prep", retries=1))
    edit(world, "spare")

    world.exit("g-0", code=1)
    world.run(60)
    assert started(world) == ["prep old", "run old", "run old"]

    world.order("restart", "g")
    assert started(world)[3:] == ["prep new"]


def test_without_a_restart_a_reused_machine_repeats_its_setup_between_two_tasks():
    world = set_up(job(count=2, parallel=1, setup="prep", reuse=True))
    edit(world, "spare")
    assert started(world) == ["prep old", "run old"]

    world.exit("g-0")
    world.exit(*world.running)

    assert started(world)[2:] == ["prep new", "run new"]


@pytest.mark.parametrize("reuse", [False, True])
def test_a_takeover_repeats_no_setup_and_remembers_that_one_is_due(reuse):
    world = set_up(job(setup="prep", reuse=reuse))
    edit(world, "spare")

    world.take_over()
    assert started(world) == ["prep old", "run old"]

    world.order("restart", "g")
    assert started(world)[2:] == ["prep new"]

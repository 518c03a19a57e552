"""What the user may be told about a task that has used up its tries on an entry of its list."""

import pytest

from cluster_reconciler.decider.lives.failover import failover_status
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.messages.provider_lists import FailoverStatus
from tests.kits.decider.several_providers import Several, entry, sweep

DESK = ("desk",)
LAB = ("lab",)


def begun(count, *entries, **keys):
    world = Several(sweep(count, *entries, **{"retries": 1} | keys), desk=1, lab=1)
    world.run(60)
    return world


def use_up_tries(world, task):
    while task in world.on("desk") + world.on("lab") and status_of(world, task) is None:
        world.exit(task, code=1)


def status_of(world, task="g-0"):
    state = world.cluster.state
    return failover_status(state.nodes[task], state, expand_shape(world.cluster.shape))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [({}, LAB), ({"retries": 0}, ()), ({"final_exit_codes": (1,)}, ())],
)
def test_the_key_is_named_only_for_a_task_that_may_run_again(keys, expected):
    world = begun(1, "desk", "lab", **keys)

    use_up_tries(world, "g-0")

    assert status_of(world) == FailoverStatus(DESK, needs_key_on=expected)


def test_the_key_is_not_named_for_an_entry_that_has_only_failed():
    world = begun(2, "desk", "lab")
    use_up_tries(world, "g-1")

    use_up_tries(world, "g-0")

    assert status_of(world).needs_key_on == ()


def test_an_entry_with_a_success_is_named_first_and_a_working_entry_revives_nothing():
    world = begun(3, "desk", entry("batch", 1, wait=3600), "lab")
    world.exit(*world.on("desk"), *world.on("lab"))
    world.run(60)
    [task] = world.on("desk") + world.on("lab")
    other = "lab" if world.on("desk") else "desk"

    use_up_tries(world, task)

    assert status_of(world, task).needs_key_on == (other, "batch")
    assert status_of(world, task).revives_on == ()


def test_what_is_said_to_revive_a_task_does_so():
    world = begun(2, "desk", "lab")
    use_up_tries(world, "g-0")
    assert status_of(world).revives_on == LAB

    world.exit("g-1")
    world.run(60)
    assert (world.on("lab"), status_of(world)) == (["g-0"], FailoverStatus(DESK))

    world.exit("g-0")
    assert status_of(world) is None

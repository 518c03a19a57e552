"""Nodes that leave their machines, and cleanups that stop waiting."""

import pytest

from cluster_reconciler.actors.testing.words import group
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    CleanupUnblocked,
    CommandEnded,
    EndCause,
    LifeEnd,
    NodeObserved,
    OrderNodes,
)
from tests.kits.decider.lives_kit import World, gang, job, service


def attempts(world):
    return [node.attempt for node in world.status().nodes]


def test_moving_a_node_gives_it_a_new_machine_even_if_it_normally_restarts_on_the_same_machine():
    world = World(service(restart_on="same-machine", outputs=("state",)))

    world.order("restart", "g-0")
    assert attempts(world) == [1]
    world.order("move", "g-0")

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})
    assert world.running["g-0"].life.resumes.startswith("/results")


def test_a_crashed_service_can_be_moved_to_another_machine_while_it_waits_to_restart():
    world = World(service(restart_on="same-machine"))
    world.exit("g-0", code=1)

    world.order("move", "g-0")

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})


def test_new_inputs_that_crash_soon_after_the_start_reach_only_one_node():
    world = World(service(count=2))
    world.run(120)

    world.cluster.tell(OrderNodes("restart", ("g",), new_machine=True))
    world.run(4)
    world.exit("g-0", code=1)
    world.run(30)

    assert world.node("g-1").attempt == 2


def test_the_next_node_gets_new_inputs_once_the_first_has_been_ready_for_five_seconds():
    world = World(service(count=2))
    world.run(120)

    world.cluster.tell(OrderNodes("restart", ("g",), new_machine=True))
    world.run(4)
    assert attempts(world) == [3, 2]

    world.run(2)
    assert attempts(world) == [3, 4]


def test_nodes_move_to_new_machines_one_at_a_time_until_the_request_is_cancelled():
    world = World(group("g", 3))
    world.provider.script.create().fail(ProviderError("no room"), times=None)

    world.order("move", "g-0", "g-1", "g-2")
    assert attempts(world) == [4, 2, 3]
    world.order("move")
    world.provider.script.clear()
    world.run(60)

    assert (attempts(world), world.status().converged) == ([4, 2, 3], True)


@pytest.mark.parametrize("restart", ["never", "always"])
def test_evicting_a_gang_member_replaces_only_its_machine_and_uses_no_retry(restart):
    world = World(gang(restart=restart, setup="prepare", outputs=("model",)))
    world.exit("g-0", "g-1", "g-2")

    world.order("evict", "g-1")
    world.exit("g-1")

    assert world.commands("g-0") == [(1, "prepare"), (1, "run"), (1, "run")]
    assert world.commands("g-1")[2:] == [(4, "prepare"), (4, "run")]
    assert {*world.states.values()} == {"running"}
    assert world.running["g-1"].life.resumes.startswith("/results")


def test_a_job_evicted_from_its_machine_restarts_with_its_original_code_and_its_remaining_retries():
    world = World(job(retries=1), code={"g": "/old"})
    world.exit("g-0", code=1)
    world.run(60)
    world.order("start", "g", code={"g": "/new"})

    world.order("evict", "g-0")

    assert (attempts(world), world.running["g-0"].life.code) == ([2], "/old")
    world.exit("g-0", code=1)
    assert world.states == {"g-0": "failed"}


def test_a_job_that_succeeds_as_it_is_evicted_does_not_run_again():
    world = World(job())

    world.cluster.tell(OrderNodes("evict", ("g-0", "g-9")))
    world.exit("g-0")

    assert (world.states, len(world.commands())) == ({"g-0": "succeeded"}, 1)
    assert world.status().converged


@pytest.mark.parametrize("services", [group("g", 3), service(count=3)])
def test_services_evicted_from_their_machines_are_all_replaced_at_once(services):
    world = World(services)
    world.provider.script.create().fail(ProviderError("no room"), times=None)

    world.order("evict", "g-0", "g-1")

    assert attempts(world) == [4, 5, 3]


@pytest.mark.parametrize("make", [service, job, gang])
def test_a_machine_too_faulty_to_start_a_command_is_replaced_without_using_a_retry(
    make,
):
    world = World(make(count=2, retries=0, outputs=("model",)))
    [life] = (one for one in world.provider.lives.running if one.identity.node == "g-0")

    end = LifeEnd(life.number, EndCause.START, "the disk is full", is_unfit=True)
    life.context.report(CommandEnded(life.context.session_id, end))
    world.run(60)

    assert (attempts(world), {*world.states.values()}) == ([3, 2], {"running"})
    assert not world.running["g-0"].life.resumes


def test_destroying_a_machine_is_retried_at_once_when_the_cause_of_the_failure_is_reported_fixed():
    world = World(group("g", 1))
    unblocked = NodeObserved("g-0", 1, CleanupUnblocked())
    world.cluster.tell(unblocked)
    world.provider.script.destroy().fail(ProviderError("no answer"))
    world.order("restart", "g-0")
    assert attempts(world) == [1]

    world.cluster.tell(unblocked)
    world.settle()

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})

"""Services that leave their machines on request, and cleanups that stop waiting."""

from cluster_reconciler.actors.testing.words import group
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import CleanupUnblocked, NodeObserved
from tests.decider.lives_kit import World, service


def attempts(world):
    return [node.attempt for node in world.status().nodes]


def test_a_move_takes_another_machine_where_a_restart_keeps_it():
    world = World(service(restart_on="same-machine", outputs=("state",)))

    world.order("restart", "g-0")
    assert attempts(world) == [1]
    world.order("move", "g-0")

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})
    assert world.running["g-0"].life.resumes.startswith("/results")


def test_a_service_moves_also_between_two_starts():
    world = World(service(restart_on="same-machine"))
    world.exit("g-0", code=1)

    world.order("move", "g-0")

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})


def test_nodes_move_one_at_a_time_and_the_rest_can_be_called_off():
    world = World(group("g", 3))
    world.provider.script.create().fail(ProviderError("no room"), times=None)

    world.order("move", "g-0", "g-1", "g-2")
    assert attempts(world) == [4, 2, 3]
    world.order("move")
    world.provider.script.clear()
    world.run(60)

    assert (attempts(world), world.status().converged) == ([4, 2, 3], True)


def test_a_cleanup_that_is_unblocked_does_not_wait_out_its_backoff():
    world = World(group("g", 1))
    unblocked = NodeObserved("g-0", 1, CleanupUnblocked())
    world.cluster.tell(unblocked)
    world.provider.script.destroy().fail(ProviderError("no answer"))
    world.order("restart", "g-0")
    assert attempts(world) == [1]

    world.cluster.tell(unblocked)
    world.settle()

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})

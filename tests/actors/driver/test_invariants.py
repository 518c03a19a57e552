"""The invariants of "What always holds" in docs/design.md that no other test shows directly."""

import pytest

from cluster_reconciler import messages as m
from cluster_reconciler.actors.testing.cluster import InvariantBroken
from cluster_reconciler.actors.testing.words import G0, LEASED, op, version
from tests.kits.driver.driver_kit import Stepped, World, brief
from tests.kits.internals import drop_wake_timer


@pytest.mark.parametrize("cause", [m.Trigger(), m.SafetyTick(), m.DeadlineDue()])
def test_a_cycle_makes_the_same_plan_whichever_message_has_caused_it(cause):
    world = World()
    world.script.create("g-0").refuse("sold out")
    world.settle()
    assert drop_wake_timer(world.cluster)
    world.cluster.sleep(1)
    assert world.cluster.drive() == []

    world.cluster.tell(cause)

    assert brief(world.cluster.drive()) == [(op(1, 2), m.CreateLease)]


def test_a_change_of_the_state_from_outside_the_driver_is_detected():
    cluster = Stepped()
    cluster.ready()
    cluster.state.nodes.clear()  # Callers get only a copy.
    assert cluster.converged

    del cluster._driver.state.nodes[G0]
    cluster.trigger()

    with pytest.raises(InvariantBroken):
        cluster.drive()


def test_a_result_starts_no_operation_until_the_next_cycle():
    cluster = Stepped()
    [create] = cluster.drive()

    cluster.succeed(create, LEASED)

    assert (cluster.step(), cluster.node().record.lease) == ([], LEASED.lease)
    assert brief(cluster.step()) == [(op(1, 2), m.StartBootstrap)]


def test_a_node_gets_no_new_machine_while_the_destroy_of_its_old_machine_fails():
    world = World()
    world.settle()
    world.script.destroy("g-0").refuse("busy", times=None)

    world.cluster.update_desired(version(2))
    world.run(3600)

    assert world.live == {world.identity("g-0", attempt=1)}
    world.script.clear()
    world.cluster.wait_converged()
    assert world.live == {world.identity("g-0", attempt=2)}


def test_a_node_that_is_removed_and_added_again_keeps_its_name_but_no_other_id():
    cluster = Stepped()
    cluster.ready()
    [destroy] = cluster.scale(0)
    cluster.answer(destroy, m.LeaseDestroyed())
    assert cluster.state.nodes == {}

    [create] = cluster.scale(1, generation=3)

    assert (destroy.node, destroy.operation) == (G0, op(1, 4))
    assert (create.node, create.operation) == (G0, op(2, 1))

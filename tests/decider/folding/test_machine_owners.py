"""A provider that answers with a machine that another node has."""

import cluster_reconciler.messages as m
from cluster_reconciler.actors.testing.words import group, lease, op, shape
from cluster_reconciler.decider.folding.machine_owners import MachineOwners
from tests.kits.driver.driver_kit import Stepped, brief

TAKEN = m.LeaseCreated(lease("m-1"))
SAME = (
    "provider memory gave the same machine, m-1, to g-0 and g-1: "
    "create_lease must make one for each identity"
)


def two_nodes():
    """`g-0` has machine m-1; the create of `g-1` is returned."""
    c = Stepped(shape(group(count=2)))
    first, second = c.drive()
    [c.looked_up] = c.answer(first, TAKEN)
    return c, second


def test_a_node_fails_and_requests_a_new_machine_if_the_provider_gives_it_another_nodes_machine():
    # given a node, and another that is given the same machine
    c, create = two_nodes()
    kept = c.node("g-0")
    [look] = c.answer(create, TAKEN)

    # then that one fails by name, and its cleanup looks for what it may have
    assert (c.node("g-1").record.failed_reason, c.node("g-1").record.lease) == (SAME, None)
    assert look.command.adopt_only

    # when the same machine is found again, then nothing is destroyed and a new attempt starts
    assert c.answer(look, TAKEN) == []
    assert brief(c.advance(1)) == [(op(3, 1), m.CreateLease)]
    assert c.node("g-0") == kept


def test_machine_requests_back_off_when_the_provider_keeps_returning_another_nodes_machine():
    c, create = two_nodes()
    waiting, creates = [create], 0
    for _ in range(600):
        while waiting:
            effect = waiting.pop()
            assert isinstance(effect.command, m.CreateLease | m.LookupEndpoint)
            if effect.node == "g-1":
                creates += not effect.command.adopt_only
                waiting += c.answer(effect, TAKEN)
        waiting += [effect for effect in c.advance(1) if effect.node == "g-1"]
    assert creates < 20
    assert c.node("g-0").record.lease == TAKEN.lease


def test_deleting_a_node_that_was_given_a_duplicate_machine_id_spares_the_other_nodes_machine():
    # given a node whose machine is being destroyed, and another that is given the same machine:
    # some providers give a name out again
    c, create = two_nodes()
    assert c.scale(0) == []
    [destroy] = c.answer(c.looked_up, m.EndpointLookup())
    c.answer(create, TAKEN)
    assert c.node("g-1").retry.last_error == (
        "provider memory answered with machine m-1, which g-0 still has"
    )

    # when its cleanup looks, then it waits for the end of the first
    [look] = c.advance(1)
    assert c.answer(look, TAKEN) == []
    c.answer(destroy, m.LeaseDestroyed())
    assert list(c.state.nodes) == ["g-1"]

    # and ends what it finds then
    [look] = c.advance(10)
    [destroy] = c.answer(look, TAKEN)
    assert destroy.command == m.DestroyLease(TAKEN.lease.handle)


def test_the_check_for_duplicate_machine_ids_uses_bounded_memory():
    c, machines = Stepped(), MachineOwners()
    c.drive()
    for number in range(3_000):
        made = m.OperationSucceeded(op(1, 1), m.LeaseCreated(lease(f"m-{number}")))
        assert machines.reject_shared_machine(c._driver.state.nodes, "g-0", made) is made
    assert len(machines._given) <= 1_010


def test_a_machine_that_answers_no_create_is_left_to_the_fold():
    c, _ = two_nodes()
    unasked = m.OperationSucceeded(c.looked_up.operation, TAKEN)

    assert MachineOwners().reject_shared_machine(c.state.nodes, "g-0", unasked) is unasked

"""The decision table: for each row, nodes for which it holds and what it decides."""

import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ROWS,
    BeginDelete,
    Dispatch,
    MarkDestroyed,
    NodeDecision,
    Reap,
    Restart,
    reconcile_node,
    row_of,
)
from cluster_reconciler.decider import node as node_table
from cluster_reconciler.decider.plan import UNASSIGNED
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    G0,
    SPEC,
    answered,
    at,
    but,
    creating,
    deleting,
    failed,
    new,
)

START = m.BootstrapSessionSpec(7, G0, w.LEASE.lease_id, w.ENDPOINT, SPEC.boot, SPEC.swarm_join)
LOOK_FOR_START = m.StartBootstrap(START, adopt_only=True)
DESTROY = m.DestroyLease(w.LEASE.handle)
BEGIN, REAP, MARK = BeginDelete(G0, 1), Reap(G0, 1), MarkDestroyed(G0, 1)
RESTART = Restart(G0, 1, UNASSIGNED, SPEC)

CREATE_FAILED = answered(creating(), failed())
UNKNOWN_CREATE = answered(deleting(creating()), w.AMBIGUOUS)
UNKNOWN_START = answered(deleting(w.starting()), w.AMBIGUOUS)
CANCEL_FAILED = answered(w.cancelling(), failed("no answer"), at(1))
STAGE_ALONE = but(new(), stage=m.NodeStage.FAILED)  # as a caller may make it
READY_AND_DELETING = but(deleting(w.leased()), ready=True)


def effect(node, command):
    operation = m.OperationId(node.attempt, node.next_operation_sequence)
    return Dispatch(m.PlannedEffect(G0, operation, command))


WAITS = [
    ("await restart", w.lost_and_gone(), SPEC, 0.999, 1),
    ("pending", creating(), SPEC, 0, 120),
    ("pending", deleting(creating()), None, 0, 120),
    ("pending", w.handing_over(), SPEC, 1, 120),
    ("pending", w.dispatched(w.joined(), at(590)), SPEC, 590, 600),
    ("cleanup backoff", answered(w.destroying(), failed()), None, 0.999, 1),
    ("cleanup backoff", CANCEL_FAILED, None, 1.5, 2),
    ("backoff", CREATE_FAILED, SPEC, 0.999, 1),
    ("backoff", answered(w.looking_up(), m.EndpointLookup()), SPEC, 1, 2),
    ("ready", w.ready(), SPEC, 1000, None),
    ("await join", w.bootstrapping(), SPEC, 0, 600),
]
TRANSITIONS = [
    ("reap", w.destroyed(), None, 0, REAP),
    ("reap", w.lost_and_gone(), None, 0, REAP),
    ("restart", w.destroyed(), SPEC, 0, RESTART),
    ("restart", w.lost_and_gone(), w.OTHER_SPEC, 1, replace(RESTART, desired=w.OTHER_SPEC)),
    *(
        (name, node, desired, 0, BEGIN)
        for name, desired in (("undesired", None), ("other spec", w.OTHER_SPEC))
        for node in (new(), creating(), w.ready(), w.lost(), w.handing_over())
    ),
    ("failed", w.lost(), SPEC, 0, BEGIN),
    ("failed", w.lost(creating()), SPEC, 0, BEGIN),
    ("failed", STAGE_ALONE, SPEC, 0, BEGIN),
    ("mark destroyed", w.cleaned_up(), SPEC, 0, MARK),
    ("mark destroyed", deleting(new()), None, 0, MARK),
]
EFFECTS = [
    ("adopt create", UNKNOWN_CREATE, None, 1, m.CreateLease(SPEC, adopt_only=True)),
    ("adopt start", UNKNOWN_START, SPEC, 1, LOOK_FOR_START),
    ("cancel", deleting(w.bootstrapping()), None, 0, m.CancelBootstrap(w.SESSION)),
    ("cancel", deleting(w.bootstrapping()), None, 10_000, m.CancelBootstrap(w.SESSION)),
    ("destroy", deleting(w.reachable()), SPEC, 0, DESTROY),
    ("destroy", READY_AND_DELETING, SPEC, 0, DESTROY),
    ("destroy", CANCEL_FAILED, None, 60, DESTROY),
    ("create", new(), SPEC, 0, m.CreateLease(SPEC)),
    ("create", CREATE_FAILED, SPEC, 1, m.CreateLease(SPEC)),
    ("look up", w.leased(), SPEC, 0, m.LookupEndpoint(w.LEASE)),
    ("look for missing", w.missing(), SPEC, 0, m.LookupEndpoint(w.LEASE)),
    ("start", w.reachable(), SPEC, 0, m.StartBootstrap(START)),
]
HAND_OVER = effect(w.joined(), m.BootstrapConvergenceObserved(w.SESSION, "swactor-1"))
CASES = [
    *((*case, NodeDecision(None, due and at(due))) for *case, due in WAITS),
    *((*case, NodeDecision(action)) for *case, action in TRANSITIONS),
    *((*case, NodeDecision(effect(case[1], command))) for *case, command in EFFECTS),
    ("hand over", w.joined(), SPEC, 0, NodeDecision(HAND_OVER, at(600))),
]


@pytest.mark.parametrize(
    ("name", "node", "desired", "now", "decision"), [pytest.param(*c, id=c[0]) for c in CASES]
)
def test_each_decision_table_row_matches_its_example_and_gives_the_expected_decision(
    name, node, desired, now, decision
):
    assert row_of(node, desired, at(now)).name == name
    assert reconcile_node(node, desired, at(now)) == decision


def test_decision_table_rows_are_in_the_expected_order_and_all_have_examples():
    names = [row.name for row in ROWS]

    assert names == [
        "reap", "restart", "await restart",
        "undesired", "other spec", "failed",
        "pending",
        "mark destroyed", "cleanup backoff", "adopt create", "adopt start", "cancel", "destroy",
        "backoff", "look for missing", "ready", "create", "look up", "hand over", "await join", "start",
    ]  # fmt: skip
    assert {case[0] for case in CASES} == set(names)


def test_a_node_that_matches_no_decision_table_row_raises_an_error_naming_it(monkeypatch):
    monkeypatch.setattr(node_table, "_ACTIVE_ROWS", node_table._ACTIVE_ROWS[:-1])

    with pytest.raises(
        AssertionError, match=r"^g-0: internal error: no rule .* matches ManagedNode"
    ):
        row_of(w.reachable(), SPEC, at(0))


def test_a_machine_whose_creation_finishes_during_its_nodes_deletion_is_destroyed():
    handle = m.DestroyHandle(w.MEMORY, "handle-9")

    node = answered(deleting(creating()), m.LeaseCreated(replace(w.LEASE, destroy_handle=handle)))

    assert reconcile_node(node, None, at(0)).action == effect(node, m.DestroyLease(handle))


@pytest.mark.parametrize("answer", [failed("no answer"), m.BootstrapAbsent(conclusive=False)])
def test_deleting_a_node_destroys_its_machine_after_a_minute_of_failing_to_learn_whether_it_started(
    answer,
):
    node = answered(w.dispatched(UNKNOWN_START, at(1), None), answer, at(4))

    assert [row_of(node, None, at(t)).name for t in (59.999, 60)] == ["adopt start", "destroy"]


def test_deleting_a_node_keeps_asking_an_unresponsive_provider_whether_its_machine_was_created():
    node = answered(w.dispatched(UNKNOWN_CREATE, at(1), None), failed("no answer"), at(2))

    assert row_of(node, None, at(10_000)).name == "adopt create"


def test_replacing_a_nodes_spec_with_an_equal_copy_does_not_change_its_next_step():
    extra_machine = replace(SPEC, shape=replace(SPEC.shape, options={}))

    for node in (
        new(),
        creating(),
        w.leased(),
        w.reachable(),
        w.bootstrapping(),
        w.joined(),
        w.ready(),
    ):
        assert reconcile_node(node, extra_machine, at(0)) == reconcile_node(node, SPEC, at(0))

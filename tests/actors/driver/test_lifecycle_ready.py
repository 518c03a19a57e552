"""The real driver, stepped: accepting shapes, running cycles, and bringing a node to ready."""

import math

import pytest

import cluster_reconciler.decider as d
import cluster_reconciler.messages as m
from cluster_reconciler.actors.testing.cluster import Reentered
from cluster_reconciler.actors.testing.words import G0, JOINED, SESSION, T0, at, group, op, shape
from cluster_reconciler.decider.transitions import why_action_is_stale
from tests.kits.driver.driver_kit import Stepped, Submitting, brief, lease, version
from tests.kits.driver.planning_kit import plan_by

SPEC = shape().expand()[G0]
TWICE = group(), group()


# -- shapes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("offered", "refused", "reason"),
    [
        (shape(*TWICE, generation=4), m.ShapeError, "'g' is used twice"),
        (shape(group(run=8), generation=4), m.ShapeError, "run 8"),
        (
            shape(group(wants=m.DesiredNodeShape(min_up_mbps=math.nan)), generation=4),
            m.ShapeError,
            "min_up_mbps",
        ),
        (shape(group(count=2), generation=3), m.ContentChanged, "count the generation up"),
        (
            shape(group(), group("empty", 0), generation=3),
            m.ContentChanged,
            "count the generation up",
        ),
        (shape(generation=2), m.GenerationRegressed, "than the current generation 3"),
        (shape(group(run=8), generation=4, run=8), m.RunMismatch, "this cluster is run 7"),
        # with several faults, the first in this order is reported
        (shape(*TWICE, generation=2, run=8), m.RunMismatch, "this cluster is run 7"),
        (shape(*TWICE, generation=2), m.GenerationRegressed, "than the current generation 3"),
        (shape(*TWICE, generation=3), m.ShapeError, "used twice"),
    ],
)
def test_a_refused_cluster_update_leaves_the_desired_and_actual_state_unchanged(
    offered, refused, reason
):
    c = Stepped(shape(generation=3))
    c.drive()
    before = c.desired, c.state, c.queued
    c.update_desired(shape(generation=3))
    with pytest.raises(refused, match=reason):
        c.update_desired(offered)
    assert (c.desired, c.state, c.queued) == before


def test_two_quick_cluster_updates_create_a_machine_only_for_the_second_update():
    c = Stepped(version(1))
    c.ready()
    c.update_desired(version(2))
    c.update_desired(version(3))
    [destroy] = c.drive()
    [create] = c.answer(destroy, m.LeaseDestroyed())
    assert create.command == m.CreateLease(version(3).expand()[G0])


# -- cycles ---------------------------------------------------------------------------------------


def test_each_planning_cycle_advances_a_node_by_a_single_step():
    c = Stepped()
    assert (c.step(), c.planned()) == ([], [d.Insert(1, SPEC)])
    create = m.PlannedEffect(G0, op(1, 1), m.CreateLease(SPEC))
    assert (c.step(), c.planned()) == ([create], [d.Dispatch(create)])
    c.trigger()
    assert (c.drive(), c.planned(), c.requeue_at) == ([], [], at(120))


def test_the_driver_records_a_provider_call_as_pending_before_submitting_it_to_the_executor():
    inside = []
    c = Stepped(executor=Submitting(lambda effect: inside.append(c.node())))
    c.drive()
    [node] = inside
    assert (node.pending.id, node.pending.deadline) == (op(1, 1), at(120))
    assert (node.next_operation_sequence, node.record.stage) == (2, m.NodeStage.LEASE_REQUESTED)


@pytest.mark.parametrize(
    ("error", "reason"),
    [(RuntimeError("queue closed"), "queue closed"), (TimeoutError(), "TimeoutError")],
)
def test_an_exception_while_submitting_a_provider_call_counts_as_a_failure_and_schedules_a_retry(
    error, reason
):
    def refuse(_effect):
        raise error

    c = Stepped(executor=Submitting(refuse))
    assert c.drive() == []
    node, retry = c.node(), c.node().retry
    assert (node.pending, node.record.stage) == (None, m.NodeStage.LEASE_REQUESTED)
    assert (retry.consecutive_failures, retry.next_effect_at) == (1, at(1))
    assert (retry.last_error, retry.ambiguous_operation) == (reason, None)


def test_messages_arriving_during_a_planning_cycle_queue_exactly_one_more_cycle():
    def during_the_cycle(effect):
        c.trigger()
        c.succeed(effect, m.LeaseCreated(lease()))
        with pytest.raises(Reentered):
            c.drive()

    c = Stepped(executor=Submitting(during_the_cycle))
    seen = []
    for _ in range(5):
        c.step()
        seen.append((c.passes, c.queued))
    assert seen == [(1, True), (2, False), (2, True), (2, True), (3, False)]


def test_several_pending_requests_to_reconcile_cause_only_one_planning_cycle():
    c = Stepped()
    c.ready()
    cycles = c.passes
    for _ in range(3):
        c.trigger()
    before = c.state
    assert c.drive() == []
    assert (c.passes, c.queued, c.state, c.requeue_at) == (cycles + 1, False, before, None)


@pytest.mark.parametrize(
    "stale",
    [
        d.BeginDelete(G0, 1),
        d.MarkDestroyed(G0, 1),
        d.Restart(G0, 1, 3, SPEC),
        d.Reap(G0, 1),
        d.Dispatch(m.PlannedEffect(G0, op(2, 1), m.CreateLease(SPEC))),
    ],
)
def test_an_outdated_planned_action_leaves_the_state_unchanged_and_queues_another_planning_cycle(
    stale, monkeypatch
):
    c = Stepped()
    c.ready()
    [destroy] = c.seen(m.NodeLost("gone"))
    c.answer(destroy, m.LeaseDestroyed())
    [create] = c.advance(1)
    before = c.state
    assert (create.operation, why_action_is_stale(before, stale) is None) == (op(2, 1), False)
    plan_by(monkeypatch, lambda *_: d.ReconcilePlan((stale,), observed_generation=1))
    monkeypatch.setattr("cluster_reconciler.decider.invariants.check_plan", lambda *_: None)
    c.trigger()
    c.step()
    c.step()
    assert (c.state, c.queued) == (before, True)


# -- the way to ready -----------------------------------------------------------------------------


def test_a_node_becomes_ready_after_all_its_startup_steps_succeed_in_order():
    c = Stepped()
    start = c.leased()
    assert brief([start]) == [(op(1, 2), m.StartBootstrap)]
    assert c.answer(start, m.BootstrapStarted(SESSION)) == []
    [hand_over] = c.seen(JOINED)
    assert hand_over == m.PlannedEffect(
        G0, op(1, 3), m.BootstrapConvergenceObserved(SESSION, "swactor-1")
    )
    # a cycle has looked at generation 1 long ago, but nothing is converged before the end
    assert (c.state.observed_generation, c.converged) == (1, False)
    assert c.answer(hand_over, m.BootstrapConvergenceAccepted()) == []
    assert c.seen(m.BootstrapClosed(SESSION)) == []
    node = c.node()
    assert (node.record.ready, node.record.stage) == (True, m.NodeStage.DORMANT)
    assert (c.converged, node.retry.consecutive_failures) == (True, 0)
    c.update_desired(shape(group(count=0), generation=2))
    assert not c.converged


def test_an_address_lookup_that_finds_nothing_is_repeated_after_two_seconds_and_is_not_a_failure():
    c = Stepped()
    look = c.leased(m.LeaseCreated(lease()))
    assert brief([look]) == [(op(1, 2), m.LookupEndpoint)]
    assert c.answer(look, m.EndpointLookup(None)) == []
    assert (c.node().retry.next_effect_at, c.node().retry.consecutive_failures) == (at(2), 0)
    assert c.advance(1.999) == []
    assert brief(c.advance(0.001)) == [(op(1, 3), m.LookupEndpoint)]


@pytest.mark.parametrize(
    "end",
    [
        m.BootstrapClosed(SESSION),
        m.BootstrapObserved(SESSION, m.BootstrapStage.CONVERGED),
        m.BootstrapObserved(SESSION, m.BootstrapStage.CANCELLED),
    ],
)
def test_a_node_fails_if_its_startup_ends_before_it_joins_the_cluster(end):
    c = Stepped()
    c.bootstrapping()
    [destroy] = c.seen(end)
    assert isinstance(destroy.command, m.DestroyLease)
    assert (c.node().record.ready, c.node().record.failed_at) == (False, T0)

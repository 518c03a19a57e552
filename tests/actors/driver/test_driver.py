"""What the driver refuses, and what it reports in events and in its status."""

from concurrent.futures import Future

import pytest
from msgspec.structs import replace

import cluster_reconciler.decider as d
import cluster_reconciler.messages as m
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import Asked, StatusQuery, UpdateRetry
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import (
    JOINED,
    LEASED,
    SESSION,
    T0,
    at,
    group,
    op,
    shape,
)
from tests.kits.driver.driver_kit import Stepped, texts
from tests.kits.driver.planning_kit import plan_by


def test_the_planning_cycle_that_removes_the_last_node_after_scaling_to_zero_reports_convergence():
    # No cycle follows a Reap, so this is the last chance to report it.
    c = Stepped()
    c.ready()
    [destroy] = c.scale(0)
    c.answer(destroy, m.LeaseDestroyed())
    assert c.planned() == [d.Reap("g-0", 1)]
    assert (c.events[-1].kind, c.events[-1].text) == (
        EventKind.CONVERGED,
        "0 nodes are running (generation 2)",
    )


@pytest.mark.parametrize(
    "garbage",
    [
        None,
        42,
        "RunPass",
        ...,
        {"type": "RunPass"},
        m.NodeObserved("g-0", 1, "lost"),
        m.NodeObserved("g-0", "one", m.NodeLost("gone")),
        m.NodeObserved(7, 1, m.NodeLost("gone")),
        m.NodeObserved("g-0", 1, m.NodeLost(None)),
        m.NodeObserved("nobody", 1, m.NodeLost("gone")),
        m.ExecutorResult("g-0", None),
        m.ExecutorResult("g-0", op(1, 1), outcome="made it"),
        m.ExecutorResult("g-0", op(1, 1), outcome=m.LeaseCreated("l1")),
        m.ExecutorResult("g-0", m.OperationId(1, "1"), outcome=LEASED),
        m.ExecutorResult("g-0", op(1, 1), error="boom"),
        m.ExecutorResult("g-0", op(9, 1), outcome=LEASED),
        m.NodeObserved("g-0", 1, m.OperationSucceeded(op(2, 1), LEASED)),
        m.NodeObserved("g-0", 1, m.NodeLost(ConnectionError("gone"))),
        m.NodeObserved("g-0", 1, m.NodeLost("half a character \ud800")),
        m.NodeObserved("g-0", 1, m.BootstrapObserved(SESSION, m.BootstrapStage.CREATED, 2**70)),
        m.UpdateDesired(None),
        m.UpdateDesired(shape(generation=2**70)),
        m.UpdateDesired(shape(group(), group(), generation=2)),
        Asked(StatusQuery(), None),
    ],
    ids=repr,
)
def test_a_malformed_message_neither_kills_the_driver_nor_changes_its_state(garbage):
    c = Stepped()
    [create] = c.drive()
    before = c.state, c.desired
    c.tell(garbage)
    assert (c.drive(), (c.state, c.desired)) == ([], before)
    assert len(c.story("g-0")) >= 2  # The earlier messages can still be shown.
    [start] = c.answer(create, LEASED)
    assert start.operation == op(1, 2)


@pytest.mark.parametrize("both", [(), (LEASED, m.EffectError("but no"))])
def test_a_provider_result_with_both_a_value_and_an_error_or_with_neither_counts_as_an_unknown_outcome(
    both,
):
    c = Stepped()
    c.drive()
    c.tell(m.ExecutorResult("g-0", op(1, 1), *both))
    c.drive()
    assert (c.node().retry.ambiguous_operation, c.node().record.lease) == (op(1, 1), None)


def test_an_exception_in_a_planning_cycle_shows_as_a_status_warning_until_a_later_cycle_succeeds(
    monkeypatch,
):
    c = Stepped()
    with monkeypatch.context() as patched:
        plan_by(patched, lambda *_: 1 / 0)
        assert c.drive() == []
    assert (c.state, c._actor.contained) == (d.ClusterState(nodes={}), 1)
    assert texts(c, EventKind.WARNING) == [
        "internal error: ZeroDivisionError: division by zero; please report it"
    ]
    assert c.status().warnings == (
        "internal error: ZeroDivisionError: division by zero; please report it",
    )
    c.tell(m.SafetyTick())
    [create] = c.drive()
    assert (type(create.command), c.status().warnings) == (m.CreateLease, ())


def test_a_refused_cluster_update_emits_an_event_with_the_reason():
    c = Stepped(shape(generation=3))
    c.tell(m.UpdateDesired(shape(generation=2)))
    c.drive()
    [refused] = texts(c, EventKind.REFUSED)
    assert "generation 2 is older than the current generation 3" in refused


SPEC = shape().expand()["g-0"]
ACTIONS = [
    d.Insert(1, SPEC),
    d.BeginDelete("g-0", 1),
    d.MarkDestroyed("g-0", 1),
    d.Restart("g-0", 1, 3, SPEC),
    d.Reap("g-0", 1),
    d.Dispatch(m.PlannedEffect("g-0", op(2, 1), m.CreateLease(SPEC))),
]


def test_unknown_or_misdirected_messages_leave_the_drivers_state_unchanged():
    c = Stepped()
    c.ready()
    before = c.state
    wrong = [object(), UpdateRetry("slow"), m.NodeObserved("g-0", 1, "lost")]
    for message in (*wrong, *ACTIONS):
        c.tell(message)
    assert (c.drive(), c.state) == ([], before)
    assert [text.partition(":")[0] for text in texts(c, EventKind.REFUSED)] == [
        "ignored a message of unknown type object",
        "ignored a message of unknown type UpdateRetry",
        "ignored a malformed NodeObserved",
        *["ignored, only a pass acts"] * len(ACTIONS),
    ]
    c.tell(ACTIONS[0])
    c.step()
    assert (c.state, c.queued) == (before, True)


def ask(c, message):
    """The answer, or raises what was answered."""
    reply = Future()
    c.tell(Asked(message, reply))
    c.drive()
    return reply.result(timeout=0)


def test_the_driver_replies_to_each_type_of_request_with_its_result_or_an_error():
    c = Stepped()
    c.drive()
    assert ask(c, StatusQuery()).status() == c.status()
    assert (ask(c, UpdateRetry(d.RetryPolicy())), c._driver._retry) == (None, d.RetryPolicy())
    assert ask(c, m.UpdateDesired(shape(generation=2))) is None
    with pytest.raises(TypeError, match="no handler for the request int"):
        ask(c, 5)
    c.tell(m.Drain())
    c.drive()
    assert (c.desired.groups, ask(c, m.Drain())) == ((), 3)
    with pytest.raises(m.ShapeRefused, match="stopping"):
        ask(c, m.UpdateDesired(shape(generation=4)))
    assert texts(c, EventKind.GENERATION) == [
        "1 node is wanted now (generation 2)",
        "0 nodes are wanted now (generation 3)",
    ]


def test_reordering_a_groups_mounts_leaves_its_existing_node_unchanged():
    # given a ready node with two mounts
    def wanted(generation, *mounts, count=1):
        boot = m.BootSpec(mounts=tuple(m.ProviderMount(path, path) for path in mounts))
        return shape(replace(group(count=count), boot=boot), generation=generation)

    c = Stepped(wanted(1, "/a", "/b"))
    c.ready()
    before = c.node()

    # when they change places, alone or with another change
    c.update_desired(wanted(2, "/b", "/a"))
    assert c.drive() == []
    c.update_desired(wanted(3, "/b", "/a", count=2))
    [create] = c.drive()

    # then the node stays as it is, and what is stored keeps its checksum
    assert (create.node, c.node("g-0")) == ("g-1", before)
    assert c.node("g-0").record.desired.boot.mounts == before.record.desired.boot.mounts


def test_a_cluster_update_cancelled_by_its_caller_is_not_applied():
    c, reply = Stepped(), Future()
    reply.cancel()
    c.tell(Asked(m.UpdateDesired(shape(generation=2)), reply))
    c.drive()
    assert c.desired == shape()


def test_the_driver_can_be_configured_to_verify_every_plan_and_to_reject_unknown_providers():
    compared = []
    for options in ({}, {"providers": ["memory"], "check_plans": True}):
        driver = Driver(shape(), d.RetryPolicy(), **options)
        driver.handle(m.RunPass(), T0)
        compared.append((driver.state.nodes["g-0"].attempt, driver.planning.compared))
    assert compared == [(1, 0), (1, 1)]
    with pytest.raises(
        m.ShapeError, match="asks for provider 'cloud', but this cluster's providers are: memory"
    ):
        driver.set_desired_shape(shape(replace(group(), provider="cloud"), generation=2), T0)


def test_the_driver_recovers_by_itself_from_a_lost_request_to_reconcile():
    c = Stepped(check_invariants=False)
    c._actor.actor_inbox.get()
    dispatched = []
    for _ in range(2):
        c.tell(m.SafetyTick())
        dispatched.append(len(c.drive()))
    assert (dispatched, c._driver.planning.compared) == ([0, 1], 1)


def test_the_rest_of_a_plan_is_discarded_after_an_outdated_step_to_add_a_node(
    monkeypatch,
):
    def crossed(state, desired, now):
        plan = d.reconcile(state, desired, now)
        if len(plan.actions) != 3:
            return plan
        dispatch, first, second = plan.actions
        crossed = replace(first, attempt=5), replace(second, attempt=2), dispatch
        return replace(plan, actions=crossed)

    plan_by(monkeypatch, crossed)
    c = Stepped(check_invariants=False)
    c.step()
    c.update_desired(shape(group(count=3), generation=2))
    assert [effect.node for effect in c.step()] == ["g-0"]
    assert (list(c.state.nodes), c.queued) == (["g-0"], True)
    stale = "stale Insert: the allocator is at 2, the plan meant 5"
    assert texts(c, EventKind.REFUSED) == [stale]


@pytest.mark.parametrize(("busy_s", "due_s"), [(5, 5), (500, 120)])
def test_the_driver_schedules_its_wake_up_for_the_earliest_retry_or_provider_call_deadline(
    busy_s, due_s
):
    c = Stepped(shape(group(count=2)))
    create, other = c.drive()
    c.fail(create, "busy", retry_after=busy_s)
    c.answer(other, LEASED)
    assert c.due_at == at(due_s)


def test_nodes_can_still_be_deleted_after_the_counter_of_start_attempts_is_exhausted():
    last = d.ATTEMPT_ID_MAX - 1
    c = Stepped(shape(group(count=2)), first_attempt=last)
    [create] = c.drive()
    assert create.operation == op(last, 1)
    for _ in range(3):
        c.trigger()
        c.drive()
    assert len(texts(c, EventKind.WARNING)) == 1
    waits = [n.waits_for for n in c.status().nodes if n.attempt is None]
    assert waits == ["an attempt id, and this run has used up all of them"]
    c.answer(create, LEASED)
    c.scale(0)
    assert c.node().deleting_since == at(0)


def test_a_converged_cluster_runs_no_planning_cycle_when_the_periodic_check_is_off():
    c = Stepped()
    c.ready()
    passes = c.passes
    c.advance(3600)
    assert c.passes == passes


def waits(c):
    return [(n.waits_for, n.until, n.last_error) for n in c.status().nodes]


def test_the_status_says_what_a_node_waits_for_and_until_when():
    c = Stepped(shape(group(count=2)))
    assert waits(c) == [("its turn", at(0), None)] * 2
    create, other = c.drive()
    c.fail(create, "sold out")
    [start] = c.answer(other, LEASED)
    assert waits(c) == [
        ("the next try", at(1), "sold out"),
        ("the start of its command", at(120), None),
    ]
    c.answer(start, m.BootstrapStarted(5))
    assert waits(c)[1][0] == "the node to connect"


def test_status_of_a_node_blocked_by_the_concurrency_limit_shows_the_deadline_of_the_blocking_call():
    c = Stepped(replace(shape(group(count=2)), limits={"memory": m.ProviderLimits(1)}))
    c.drive()
    assert waits(c) == [
        ("its machine", at(120), None),
        ("its turn under its provider's limit", at(120), None),
    ]
    assert c.status().requeue_at == at(120)


def test_status_of_a_recovered_node_shows_its_past_failure_but_no_current_error():
    c = Stepped()
    [create] = c.drive()
    c.refuse(create, "sold out")
    assert c.status().nodes[0].last_error == "sold out"
    [create] = c.advance(1)
    [start] = c.answer(create, LEASED)
    c.answer(start, m.BootstrapStarted(SESSION))
    [hand_over] = c.seen(JOINED)
    c.answer(hand_over, m.BootstrapConvergenceAccepted())
    [node] = c.status().nodes
    assert (node.ready, node.last_error) == (True, None)
    assert (node.last_failure.at, node.last_failure.reason) == (at(0), "sold out")

"""The real driver, stepped: operations that fail, expire or are answered late, and lost nodes."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

import cluster_reconciler.messages as m
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import JOINED, LEASED, SESSION, at, group, op, shape
from tests.kits.driver.driver_kit import (
    NO_JITTER,
    Stepped,
    Submitting,
    World,
    brief,
    lease,
    texts,
    version,
)

CANCEL = m.CancelBootstrap(SESSION)


def waits(seconds):
    """A policy whose first wait is this long."""
    return replace(NO_JITTER, initial_delay=timedelta(seconds=seconds))


# -- failures -------------------------------------------------------------------------------------


def test_a_node_whose_start_call_is_refused_gets_a_new_machine_only_after_a_backoff():
    c = Stepped(retry=waits(10))
    [destroy] = c.refuse(c.leased(), "no shell")
    assert isinstance(destroy.command, m.DestroyLease)
    assert (c.node().record.failed_at, c.node().retry.restart_at) == (at(0), at(10))
    assert c.answer(destroy, m.LeaseDestroyed()) == []
    assert c.requeue_at == at(10)
    assert c.advance(9.999) == []
    assert brief(c.advance(0.001)) == [(op(2, 1), m.CreateLease)]


def test_a_node_that_waits_for_its_next_try_delays_no_other_node():
    def only_node_1(effect):
        if effect.node == "g-0":
            raise RuntimeError("queue closed")

    c = Stepped(shape(group(count=2)), retry=waits(5), executor=Submitting(only_node_1))
    [create] = c.drive()
    assert (create.node, c.requeue_at) == ("g-1", at(5))
    [start] = c.answer(create, LEASED)
    assert (start.node, c.requeue_at) == ("g-1", at(5))


def test_deleting_a_starting_node_cancels_its_startup_before_destroying_its_machine():
    # given a cancel that is refused once
    c = Stepped(retry=waits(4))
    c.bootstrapping()
    [cancel] = c.scale(0)
    assert (cancel.command, c.refuse(cancel, "busy")) == (CANCEL, [])
    assert (c.node().active_bootstrap, c.node().record.lease) == (SESSION, lease())
    assert c.advance(3.999) == []
    [again] = c.advance(0.001)
    assert (again.command, again.operation) == (CANCEL, op(1, cancel.operation.sequence + 1))

    # a cycle asks for nothing while it is pending
    c.trigger()
    assert c.drive() == []
    [destroy] = c.answer(again, m.BootstrapCancelled())
    assert destroy.command == m.DestroyLease(lease().handle)
    assert (c.answer(destroy, m.LeaseDestroyed()), c.state.nodes) == ([], {})


def test_a_deleted_nodes_machine_is_destroyed_at_once_even_if_its_address_was_never_found():
    c = Stepped()
    look = c.leased(m.LeaseCreated(lease()))
    assert c.scale(0) == []
    c.advance(5)
    [destroy] = c.answer(look, m.EndpointLookup(None))
    assert (c.now, type(destroy.command)) == (at(5), m.DestroyLease)


def test_a_startup_failure_of_a_node_already_being_replaced_causes_no_backoff():
    c = Stepped(version(1))
    c.bootstrapping()
    c.update_desired(version(2))
    [cancel] = c.drive()
    assert c.seen(m.BootstrapFailed(SESSION, "exit code 1")) == []
    [destroy] = c.answer(cancel, m.BootstrapCancelled())
    [create] = c.answer(destroy, m.LeaseDestroyed())
    assert (create.operation, c.node().retry.consecutive_failures) == (op(2, 1), 0)


def test_the_driver_ignores_further_startup_reports_from_a_node_whose_startup_has_failed():
    c = Stepped()
    c.bootstrapping()
    c.seen(m.BootstrapFailed(SESSION, "exit code 3"))
    before = c.node()
    assert (before.record.stage, before.record.swactor) == (m.NodeStage.FAILED, None)
    assert (c.seen(JOINED), c.seen(m.BootstrapClosed(SESSION)), c.node()) == ([], [], before)


def test_a_deleted_node_never_becomes_ready():
    c = Stepped()
    c.bootstrapping()
    c.seen(JOINED)
    c.scale(0)
    c.seen(m.BootstrapClosed(SESSION))
    assert (c.node().intent, c.node().record.ready) == (m.NodeIntent.DELETING, False)


def test_duplicate_and_stale_node_loss_reports_are_ignored():
    c = Stepped()
    c.ready()
    [destroy] = c.seen(m.NodeLost("heartbeat"))
    once = c.node()
    c.seen(m.NodeLost("heartbeat"))
    assert (c.node(), once.retry.consecutive_failures) == (once, 1)
    c.answer(destroy, m.LeaseDestroyed())
    c.advance(1)
    before = c.node()
    c.seen(m.NodeLost("late"), attempt=1)
    assert (c.node(), before.attempt) == (before, 2)


def test_status_shows_that_a_nodes_possibly_missing_machine_is_being_looked_for():
    # given a ready node whose machine a listing lacks
    c = Stepped()
    c.ready()
    [look] = c.seen(m.NodeMissing("not listed"))

    # then it stays ready, and says what it waits for, also after a look without an answer
    def said():
        [node] = c.status().nodes
        return node.ready, node.waits_for

    looks = "a direct check of its machine, which may be gone"
    assert said() == (True, looks)
    c.refuse(look, "the credential has expired")
    assert said() == (True, f"the next try of {looks}")

    # when the machine is found
    [again] = c.advance(2)
    c.answer(again, m.EndpointLookup())

    # then all is as before
    assert c.status().nodes[0].waits_for is None
    assert c.converged
    assert texts(c, EventKind.WARNING) == [
        "not listed; the node is kept while its machine is checked directly",
        "its machine is there",
    ]


def test_status_shows_which_lost_nodes_are_queued_behind_the_restarts_of_other_nodes():
    # given six ready nodes
    world = World(6)
    world.settle()

    # when all are lost at once
    for number in range(6):
        world.lose(f"g-{number}")
    world.cluster.drive()

    # then two are repaired, and the others say why they wait
    status = world.cluster.status()
    turn = "its turn: 2 of its group are being restarted"
    assert [node.waits_for == turn for node in status.nodes] == [False] * 2 + [True] * 4
    assert status.counts.replacing == 6

    # and in the end all run again
    world.run_until(lambda: len(world.ready) == 6, within=60)


# -- stale and wrong results ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("result", "made"),
    [
        ({"outcome": LEASED}, f"; it has lease_id {lease().lease_id}"),
        ({"outcome": m.BootstrapStarted(SESSION)}, f"; it has session_id {SESSION}"),
        ({"error": m.EffectError("boom")}, ""),
    ],
    ids=["machine", "session", "failure"],
)
def test_a_provider_reply_is_ignored_if_its_node_was_replaced_after_the_call_was_made(result, made):
    c = Stepped()
    [create] = c.drive()
    assert c.seen(m.NodeLost("gone")) == []
    c.refuse(create, "too late")
    c.advance(60)
    before = c.node()
    assert before.pending.id == op(2, 1)
    c.tell(m.ExecutorResult(create.node, create.operation, **result))
    assert (c.drive(), c.node(), c.queued) == ([], before, False)
    event = c.events[-1]
    assert (event.at, event.kind, event.node, event.attempt) == (c.now, "refused", "g-0", 1)
    stale = f" refused, stale: it is of attempt 1, the node is at attempt 2{made}"
    assert event.text.endswith(stale)


def test_a_duplicate_result_of_a_provider_call_is_applied_once():
    c = Stepped()
    [create] = c.drive()
    c.answer(create, LEASED)
    before = c.node()
    c.succeed(create, LEASED)
    c.step()
    assert (c.node(), c.queued) == (before, False)


def test_a_provider_call_that_returns_the_wrong_type_is_treated_as_having_possibly_succeeded():
    c = Stepped()
    [create] = c.drive()
    before = c.node().record
    assert c.answer(create, m.BootstrapStarted(SESSION)) == []
    assert (c.node().record, c.node().retry.ambiguous_operation) == (before, op(1, 1))
    [again] = c.advance(1)
    [start] = c.answer(again, LEASED)
    c.answer(start, m.LeaseDestroyed())
    node = c.node()
    assert (node.active_bootstrap, node.retry.ambiguous_operation) == (None, start.operation)


# -- deadlines ------------------------------------------------------------------------------------


def test_results_that_arrive_after_a_machine_creation_has_timed_out_are_refused():
    c = Stepped()
    [create] = c.drive()
    assert c.advance(119) == []
    assert c.node().pending is not None
    assert c.advance(1) == []
    node = c.node()
    assert (node.pending, node.retry.ambiguous_operation) == (None, create.operation)
    assert node.retry.next_effect_at == at(121)
    c.fail(create, "timed out", ambiguous=True)
    c.succeed(create, LEASED)
    assert (c.drive(), c.node()) == ([], node)
    assert sum("refused, " in line for line in c.story("g-0")) == 2


@pytest.mark.parametrize("deadline_first", [False, True])
def test_a_provider_call_does_not_time_out_if_its_result_is_already_in_the_drivers_mailbox(
    deadline_first,
):
    c = Stepped()
    [create] = c.drive()
    c.advance(119.9)
    if deadline_first:
        c.tell(m.DeadlineDue())
    c.succeed(create, LEASED)
    [start] = c.advance(0.1)
    assert (c.now, type(start.command)) == (at(120), m.StartBootstrap)
    assert c.node().retry.ambiguous_operation is None


def test_a_timed_out_call_to_start_a_node_is_retried_on_the_same_machine():
    c = Stepped()
    start = c.leased()
    c.advance(120)
    node = c.node()
    assert (node.intent, node.record.stage) == (m.NodeIntent.ACTIVE, m.NodeStage.ENDPOINT_KNOWN)
    assert (node.retry.restart_at, node.retry.ambiguous_operation) == (None, start.operation)
    assert brief(c.advance(1)) == [(op(1, 3), m.StartBootstrap)]


def test_deleting_a_node_that_may_have_started_cancels_its_startup_before_destroying_its_machine():
    c = Stepped()
    c.fail(c.leased(), "connection reset", ambiguous=True)
    c.drive()
    c.scale(0)
    [look] = c.advance(1)
    assert (type(look.command), look.command.adopt_only) == (m.StartBootstrap, True)
    [cancel] = c.answer(look, m.BootstrapStarted(SESSION))
    [destroy] = c.answer(cancel, m.BootstrapCancelled())
    assert (cancel.command, type(destroy.command)) == (CANCEL, m.DestroyLease)
    c.answer(destroy, m.LeaseDestroyed())
    assert c.state.nodes == {}


def test_losing_an_unknown_node_names_the_nodes_of_the_world():
    world = World(1)
    world.settle()

    with pytest.raises(KeyError, match="no node typo; the nodes are: g-0"):
        world.lose("typo")

"""Every wait has a deadline: when it wakes the reconciler, and what happens when it has passed."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import (
    END_OF_TIME,
    ClusterState,
    IncrementalReconciler,
    NodeDecision,
    ProgressDeadline,
    ProgressWait,
    RetryPolicy,
    expand_shape,
    expire,
    is_overdue,
    observe,
    reconcile_node,
)
from cluster_reconciler.messages import (
    BootstrapAbsent,
    BootstrapStage,
    Disposition,
    EffectError,
    EndpointLookup,
    LeaseAbsent,
    NodeStage,
    OperationKind,
    OperationSucceeded,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    POLICY,
    SPEC,
    answered,
    at,
    bootstrapping,
    dispatched,
    fold,
)

NO_JOIN = "it did not connect within join_timeout (600 s)"
JOIN_OVER = f"{NO_JOIN}, last step: its start begins"
ENDPOINT_OVER = "its machine had no address within endpoint_timeout (600 s)"
BUSY = EffectError("busy", retry_after=timedelta(hours=1))
"""Its retry is later than every other deadline."""


def join_wait(seconds):
    return ProgressDeadline(ProgressWait.JOIN, at(seconds))


# -- what is overdue ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("node", "due"),
    [
        (w.new(), None),
        (w.creating(), 120),
        (w.leased(), None),  # it may be waiting for its turn under a limit
        (w.looking_up(), 120),
        (bootstrapping(), 600),
        (w.but(bootstrapping(), active_bootstrap=None), None),
        (w.ready(), None),
    ],
)
def test_a_deadline_takes_effect_exactly_when_it_is_reached(node, due):
    for seconds in (0, 119.999, 120, 599.999, 600, 9000):
        overdue = due is not None and seconds >= due

        assert is_overdue(node, at(seconds)) is overdue
        assert (expire(node, at(seconds), POLICY) is not node) is overdue


@pytest.mark.parametrize("touched", [False, True])
@pytest.mark.parametrize(("node", "due"), [(w.creating(), 120), (bootstrapping(), 600)])
def test_a_node_past_its_deadline_stays_listed_as_timed_out_until_its_state_changes(
    node, due, touched
):
    state, incremental = ClusterState(nodes={w.G0: node}), IncrementalReconciler()
    incremental.reconcile(state, expand_shape(w.shape(w.group())), at(0))
    if touched:
        incremental.touch(w.G0)

    found = [incremental.overdue(state, at(seconds)) for seconds in (due - 1, due, due)]

    assert found == [[], [w.G0], [w.G0]]

    state.nodes[w.G0] = w.ready()
    incremental.touch(w.G0)

    assert incremental.overdue(state, at(due)) == []


# -- the deadline of an operation -----------------------------------------------------------------


def test_a_timed_out_machine_creation_has_an_unknown_outcome_and_its_late_result_is_ignored():
    node = w.creating()

    expired = expire(node, at(120), POLICY)

    retry = answered(node, w.AMBIGUOUS, at(120)).retry
    reason = "the provider did not make its machine within operation_timeout"
    assert expired == w.but(node, pending=None, retry=replace(retry, last_error=reason))
    assert expire(expired, at(120), POLICY) is expired
    late = OperationSucceeded(node.pending.id, w.LEASED)
    assert observe(expired, late, at(121), POLICY) is expired


def test_a_late_provider_result_is_accepted_if_it_arrives_before_the_timeout_is_processed():
    node = answered(w.creating(), w.LEASED, at(121))

    assert node.record.lease is not None
    assert expire(node, at(121), POLICY) is node


def test_a_node_does_not_fail_when_the_request_to_start_it_times_out_before_reaching_the_provider():
    node = expire(w.starting(), at(120), POLICY, not_run=True)

    assert (node.retry.ambiguous_operation, node.record.failed_at) == (None, None)
    assert "could not start its command: an earlier call" in node.retry.last_error


def test_a_timed_out_machine_destroy_counts_as_a_definite_failure_and_is_retried_after_a_backoff():
    node = expire(w.destroying(), at(120), POLICY)

    assert (node.retry.ambiguous_operation, node.retry.next_effect_at) == (None, at(121))


# -- the deadline for the endpoint ----------------------------------------------------------------


@pytest.mark.parametrize(
    "answer",
    [EndpointLookup(), LeaseAbsent(conclusive=False), w.failed("busy"), w.AMBIGUOUS],
    ids=lambda answer: type(answer).__name__,
)
def test_a_node_fails_when_its_provider_does_not_report_an_address_for_it_in_time(
    answer,
):
    node = dispatched(w.leased(), at(590))
    assert answered(node, answer, at(599.999)).record.failed_at is None

    over = answered(node, answer, at(600))

    error = f"; last error: {answer.reason}" if isinstance(answer, EffectError) else ""
    assert (over.record.failed_at, over.record.failed_reason) == (at(600), ENDPOINT_OVER + error)
    assert over.retry.consecutive_failures == 1


def test_a_node_past_its_deadline_for_getting_an_address_fails_unless_the_pending_lookup_finds_one():
    node = dispatched(w.leased(), at(590))

    assert expire(node, at(710), POLICY).record.stage is NodeStage.FAILED
    found = answered(node, EndpointLookup(w.ENDPOINT), at(700))
    assert found.record.stage is NodeStage.ENDPOINT_KNOWN


# -- the deadline for the join --------------------------------------------------------------------


def test_a_successful_start_request_extends_the_startup_deadline_but_a_retry_does_not():
    node = dispatched(w.reachable(), at(10))
    assert node.progress == join_wait(610)

    again = dispatched(answered(node, w.AMBIGUOUS, at(20)), at(500))

    assert again.progress == join_wait(610)
    assert answered(again, w.STARTED, at(590)).progress == join_wait(1190)


@pytest.mark.parametrize(
    "answer", [w.AMBIGUOUS, BootstrapAbsent(), BootstrapAbsent(conclusive=False)], ids=str
)
def test_inconclusive_start_requests_are_tolerated_until_the_nodes_startup_deadline(
    answer,
):
    node = dispatched(answered(w.starting(), w.AMBIGUOUS, at(1)), at(599))

    assert answered(node, answer, at(599.999)).record.failed_at is None
    assert answered(node, answer, at(600)).record.failed_reason == f"{NO_JOIN}; last error: lost"
    not_run = answered(node, w.failed("withdrawn", not_run=True), at(700))
    assert not_run.record.failed_at is None


def test_a_nodes_startup_deadline_is_extended_by_startup_progress_but_not_by_printing_output():
    node = fold(bootstrapping(), w.seen(BootstrapStage.BOOT_CHECKING), at(10))
    for news in (
        w.seen(BootstrapStage.BOOT_CHECKING, 5),
        w.seen(BootstrapStage.SSH_READY, 6),
        w.seen(BootstrapStage.STREAM_ERROR, 7),
    ):
        node = fold(node, news, at(20))
        assert node.progress == join_wait(610)

    assert fold(node, w.JOINED, at(30)).progress == join_wait(630)


def test_a_node_that_does_not_join_the_cluster_in_time_fails():
    assert reconcile_node(bootstrapping(), SPEC, at(1)).requeue_at == at(600)

    over = expire(bootstrapping(), at(600), POLICY)

    assert (over.record.failed_reason, over.retry.restart_at) == (JOIN_OVER, at(601))


def test_a_startup_timeout_message_omits_errors_from_the_nodes_earlier_machines():
    # else each reason would contain the one before
    node = w.but(bootstrapping(), last_error="boot check failed", last_error_attempt=7)

    over = expire(node, at(600), POLICY)

    assert over.record.failed_reason == over.retry.last_error == JOIN_OVER
    assert over.retry.last_error_attempt == node.attempt


@pytest.mark.parametrize("make", [w.leased, w.starting, bootstrapping, w.joined])
def test_deleting_or_losing_a_starting_node_clears_its_startup_deadline(make):
    assert make().progress is not None
    assert w.deleting(make()).progress is None
    assert w.lost(make()).progress is None


# -- two deadlines at once ------------------------------------------------------------------------


def test_a_node_counts_one_failure_when_its_provider_call_and_its_startup_time_out_together():
    node = dispatched(w.joined(), at(480))

    for over in (expire(node, at(600), POLICY), answered(node, w.failed("refused"), at(600))):
        assert (over.pending, over.retry.next_effect_at) == (None, None)
        assert (over.retry.consecutive_failures, over.retry.restart_at) == (1, at(601))
        assert over.record.failed_reason.startswith(JOIN_OVER)


def test_confirming_a_nodes_startup_to_the_provider_is_retried_until_the_startup_deadline():
    node = answered(w.handing_over(), w.failed("busy"), at(5))
    assert reconcile_node(node, SPEC, at(5.5)).requeue_at == at(6)

    # a retry that is due later does not move the deadline
    node = answered(w.handing_over(), BUSY, at(5))
    assert node.retry.next_effect_at == at(3605)
    assert reconcile_node(node, SPEC, at(5)) == NodeDecision(None, at(600))
    assert expire(node, at(599.999), POLICY) is node
    over = expire(node, at(600), POLICY)
    assert over.record.failed_reason == f"{JOIN_OVER}; last error: busy"


@pytest.mark.parametrize(("begun", "wakes"), [(100, 220), (479, 599), (480, 600), (500, 600)])
def test_a_starting_node_is_checked_again_at_its_earliest_deadline(begun, wakes):
    assert reconcile_node(w.joined(), SPEC, at(begun)).requeue_at == at(600)

    node = dispatched(w.joined(), at(begun))

    assert reconcile_node(node, SPEC, at(begun)) == NodeDecision(None, at(wakes))


@pytest.mark.parametrize(
    ("make", "reason"),
    [(w.looking_up, ENDPOINT_OVER), (w.starting, NO_JOIN)],
    ids=["look-up", "start"],
)
def test_a_node_whose_startup_deadline_passes_while_it_waits_to_retry_gets_one_more_try(
    make, reason
):
    node = answered(make(), replace(BUSY, disposition=Disposition.AMBIGUOUS), at(5))
    assert node.progress.deadline == at(600)

    assert reconcile_node(node, SPEC, at(600)) == NodeDecision(None, at(3605))
    assert expire(node, at(600), POLICY) is node

    over = answered(dispatched(node, at(3605)), BUSY, at(3606))
    assert over.record.failed_reason == f"{reason}; last error: busy"


@pytest.mark.parametrize(
    "node",
    [w.cancelling(), dispatched(w.deleting(w.unsure_start()), at(1))],
    ids=["cancel", "search"],
)
def test_a_machine_is_destroyed_after_a_minute_even_if_its_node_could_not_be_stopped(
    node,
):
    node = answered(node, BUSY, at(5))
    assert reconcile_node(node, None, at(59.999)) == NodeDecision(None, at(60))

    destroying = dispatched(node, at(60), None)

    assert destroying.pending.kind is OperationKind.DESTROY_LEASE
    # the destroy itself respects the provider's retry_after
    refused = answered(destroying, BUSY, at(61))
    assert reconcile_node(refused, None, at(61)) == NodeDecision(None, at(3661))


# -- extreme times --------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds", [60, 61])
def test_a_failed_request_to_stop_a_node_gets_the_normal_retry_delay_even_past_the_stop_deadline(
    seconds,
):
    node = w.cancelling()
    assert node.cancel_deadline == at(60)
    assert answered(node, w.failed(), at(seconds)).retry.next_effect_at == at(seconds + 1)


def test_node_deadlines_do_not_overflow_at_the_maximum_datetime():
    node = answered(dispatched(w.reachable(), END_OF_TIME), w.STARTED, END_OF_TIME)
    node = dispatched(fold(node, w.JOINED, END_OF_TIME), END_OF_TIME)
    node = answered(node, w.ACCEPTED, END_OF_TIME)

    assert node.record.ready
    assert w.lost(node, END_OF_TIME).retry.restart_at == END_OF_TIME


def test_timeouts_and_retry_delays_last_ten_milliseconds_when_the_policy_sets_them_all_to_zero():
    delays = ("initial_delay", "max_delay", "endpoint_probe_interval", "operation_timeout")
    policy = RetryPolicy(**dict.fromkeys(delays, timedelta(0)))

    node = dispatched(w.leased(), at(0), policy=policy)

    waits = [
        answered(node, answer, at(0), policy).retry.next_effect_at
        for answer in (EndpointLookup(), w.failed())
    ]
    assert [node.pending.deadline, *waits] == [at(0.01)] * 3

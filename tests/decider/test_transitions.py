"""Actions of a plan: stale ones are refused, and the others change exactly what they must."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import (
    ATTEMPT_ID_MAX,
    BeginDelete,
    Dispatch,
    Insert,
    MarkDestroyed,
    PendingOperation,
    Reap,
    Restart,
    RetryState,
)
from cluster_reconciler.decider.transitions import apply, why_action_is_stale
from cluster_reconciler.messages import (
    CreateLease,
    NodeIntent,
    NodeStage,
    OperationId,
    OperationKind,
    PlannedEffect,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    G0,
    SPEC,
    applied,
    at,
    but,
    deleting,
    destroyed,
    new,
    ready,
)

BEGIN, MARK, REAP = BeginDelete(G0, 1), MarkDestroyed(G0, 1), Reap(G0, 1)
RESTART = Restart(G0, 1, 100, SPEC)


def dispatch(sequence=1):
    return Dispatch(PlannedEffect(G0, OperationId(1, sequence), CreateLease(SPEC)))


# -- stale actions --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "action", [BEGIN, MARK, RESTART, REAP, dispatch()], ids=lambda action: type(action).__name__
)
def test_a_planned_action_is_refused_if_its_node_has_since_been_replaced_or_removed(action):
    state = w.state_of(new(attempt=2))

    assert why_action_is_stale(state, action) == "g-0 is at attempt 2, the plan meant attempt 1"
    assert why_action_is_stale(w.state_of(), action) == "g-0 is not there any more"


NOT_CLEAN = "g-0 is not cleaned up, or was marked before"


@pytest.mark.parametrize(
    ("node", "action", "reason"),
    [
        (new(), Insert(100, SPEC), "g-0 has attempt 1 already"),
        (deleting(ready()), BEGIN, "g-0 is deleting"),
        (destroyed(), BEGIN, "g-0 is deleting"),
        (ready(), MARK, NOT_CLEAN),
        (deleting(w.leased()), MARK, NOT_CLEAN),
        (new(), MARK, NOT_CLEAN),
        (deleting(w.creating()), MARK, NOT_CLEAN),
        (deleting(w.unsure_create()), MARK, NOT_CLEAN),
        (deleting(w.bootstrapping()), MARK, NOT_CLEAN),
        (destroyed(), MARK, NOT_CLEAN),
        (w.cleaned_up(), RESTART, "g-0 is at stage bootstrap_running, not destroyed"),
        (
            destroyed(),
            replace(RESTART, new_attempt=99),
            "the allocator is at 100, the plan meant 99",
        ),
        (w.cleaned_up(), REAP, "g-0 is at stage bootstrap_running"),
        (destroyed(), dispatch(), "g-0 is destroyed"),
        (w.creating(), dispatch(2), "g-0 waits for op(1,1)"),
        (new(), dispatch(2), "g-0 is at sequence 1, the plan meant 2"),
        (w.leased(), dispatch(1), "g-0 is at sequence 2, the plan meant 1"),
        (ready(), BEGIN, None),
        (w.creating(), BEGIN, None),
        (w.cleaned_up(), MARK, None),
        (destroyed(), RESTART, None),
        (destroyed(), REAP, None),
        (new(), dispatch(), None),
    ],
)
def test_a_planned_action_that_is_invalid_in_the_nodes_current_state_is_refused_with_the_reason(
    node, action, reason
):
    assert why_action_is_stale(w.state_of(node), action) == reason


@pytest.mark.parametrize(
    ("free", "planned", "reason"),
    [
        (5, 5, None),
        (5, 4, "the allocator is at 5, the plan meant 4"),
        (5, 6, "the allocator is at 5, the plan meant 6"),
        (
            ATTEMPT_ID_MAX,
            ATTEMPT_ID_MAX,
            f"the attempt allocator is exhausted at {ATTEMPT_ID_MAX}",
        ),
    ],
)
def test_adding_a_node_is_refused_unless_it_uses_the_next_free_attempt_id(free, planned, reason):
    assert why_action_is_stale(w.state_of(next_attempt=free), Insert(planned, SPEC)) == reason


# -- what an action changes -----------------------------------------------------------------------


def test_adding_a_node_records_it_as_new_and_active_with_its_attempt_id_and_start_time():
    node = applied(None, Insert(2, SPEC), at(3))

    assert node == but(new(attempt=2), started_at=at(3))
    stage = (node.record.stage, node.intent, node.next_operation_sequence)
    assert stage == (NodeStage.NEW, NodeIntent.ACTIVE, 1)


def test_dispatching_a_provider_call_records_the_call_as_pending_on_its_node():
    pending = PendingOperation(OperationId(1, 1), OperationKind.CREATE_LEASE, at(125))

    assert applied(new(), dispatch(), at(5)) == but(
        new(), pending=pending, next_operation_sequence=2, stage=NodeStage.LEASE_REQUESTED
    )


@pytest.mark.parametrize("node", [w.unsure_create(), w.unsure_start()], ids=["create", "start"])
def test_a_provider_call_with_an_unknown_outcome_is_checked_but_not_repeated_while_deleting_its_node(
    node,
):
    looking = w.dispatched(deleting(node), at(1), None)

    assert looking.pending.adopt_only
    assert (looking.record, looking.progress) == (node.record, None)


@pytest.mark.parametrize(
    "before",
    [w.starting(), ready(), w.unsure_create(), w.answered(w.creating(), w.failed())],
    ids=["start pending", "ready", "unknown outcome", "backing off"],
)
def test_deleting_a_node_skips_its_backoff_unless_a_provider_call_needs_rechecking(
    before,
):
    unsure = before.retry.ambiguous_operation is not None

    assert applied(before, BEGIN, at(3)) == but(
        before,
        intent=NodeIntent.DELETING,
        ready=False,
        next_effect_at=before.retry.next_effect_at if unsure else None,
        progress=None,
        deleting_since=at(3),
        cancel_deadline=at(63),
    )


def test_marking_a_node_as_destroyed_records_the_time_and_clears_its_retry_delay():
    before = but(w.cleaned_up(), next_effect_at=at(1))

    expected = but(before, stage=NodeStage.DESTROYED, destroyed_at=at(9), next_effect_at=None)
    assert applied(before, MARK, at(9)) == expected


def test_restarting_a_node_resets_its_state_except_for_its_failure_count_and_last_error():
    before = destroyed(deleting(w.with_failures(w.lost(new()), 4)))

    retry = RetryState(4, last_error="gone", last_error_attempt=1)
    expected = but(new(2, w.OTHER_SPEC), started_at=at(9), retry=retry)
    assert applied(before, Restart(G0, 1, 2, w.OTHER_SPEC), at(9)) == expected


def test_the_reap_action_removes_a_destroyed_nodes_record_from_the_cluster_state():
    assert apply(destroyed(), REAP, at(0), w.POLICY) is None

"""The record of operations, and the ids of retired attempts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster_reconciler.executors.operations.ledger import (
    OperationLedger,
    OperationState,
    RetiredAttempts,
    RunningOperation,
    SubmissionRefused,
)
from cluster_reconciler.messages import (
    Disposition,
    EffectError,
    ExecutorResult,
    OperationKind,
)
from tests.kits.executors_kit import CANCEL, DESTROY, IDENTITY, NODE, T0, effect

ONE = effect(1, CANCEL)


def ledger_with(*sequences, kept=32):
    """A ledger with these answered operations."""
    ledger = OperationLedger(kept)
    for sequence in sequences:
        record = ledger.add_operation(effect(sequence, CANCEL))
        record.result = ExecutorResult(NODE, record.effect.operation)
    return ledger


def test_an_operation_id_can_be_submitted_again_only_for_the_same_request():
    ledger = OperationLedger()
    record = ledger.add_operation(ONE)
    assert ledger.find_duplicate(ONE) is record
    assert ledger.find_duplicate(effect(2, CANCEL)) is None
    told = r"submitted with different input \(was cancel_bootstrap, now destroy_lease\); us"
    with pytest.raises(SubmissionRefused, match=told):
        ledger.find_duplicate(effect(1, DESTROY))
    ledger.remove_operation(record)
    assert ledger.find_duplicate(ONE) is None


@pytest.mark.parametrize(
    ("kept", "sequences", "too_old"), [(3, range(1, 101), 97), (1, (1, 2), 1), (1, (2, 1, 3), 2)]
)
def test_resubmitting_an_operation_is_refused_once_its_result_has_been_evicted_from_the_history(
    kept, sequences, too_old
):
    ledger = ledger_with(*sequences, kept=kept)
    assert len(ledger) == kept
    with pytest.raises(SubmissionRefused, match=f"too old .* number above {too_old}$"):
        ledger.find_duplicate(effect(too_old, CANCEL))
    latest = effect(too_old + 1, CANCEL)
    assert ledger.find_duplicate(latest) is ledger.get(latest.operation) is not None


def test_a_full_operation_history_keeps_an_operation_that_still_awaits_its_result():
    ledger = OperationLedger(kept=2)
    ledger.add_operation(ONE)
    for sequence in range(2, 10):
        ledger.add_operation(effect(sequence, CANCEL)).mark_not_run("withdrawn")
    assert ledger.find_duplicate(ONE) is not None


@pytest.mark.parametrize("kept", [0, -1])
def test_operation_history_rejects_a_capacity_of_zero_or_less(kept):
    with pytest.raises(ValueError, match=f"`kept`, .* must be at least 1, found {kept}"):
        OperationLedger(kept)


def test_a_withdrawn_operation_is_recorded_with_a_not_run_error():
    record = OperationLedger().add_operation(ONE)
    result = record.mark_not_run("withdrawn before it began")
    error = EffectError("withdrawn before it began", Disposition.DEFINITE, not_run=True)
    assert result == ExecutorResult(NODE, ONE.operation, error=error)
    assert (record.state, record.result) == (OperationState.WITHDRAWN, result)


def test_operation_states_and_the_submission_refused_exception_have_the_expected_text():
    words = ["waiting", "running", "answered", "withdrawn"]
    assert [state.value for state in OperationState] == words
    refused = SubmissionRefused("the executors are closed")
    assert (refused.reason, str(refused)) == ("the executors are closed",) * 2


@pytest.mark.parametrize(
    ("since", "told"),
    [(None, ""), (T0.replace(microsecond=5), ", since 2026-01-01T00:00:00+00:00")],
)
def test_a_running_operation_is_formatted_with_its_start_time(since, told):
    running = RunningOperation(IDENTITY, ONE.operation, OperationKind.CANCEL_BOOTSTRAP, since)
    assert str(running) == f"cancel_bootstrap op(1,1) (run 7, node g-0, attempt 1{told})"
    with pytest.raises(AttributeError, match="immutable"):
        running.since = None


@given(st.permutations(range(1, 30)), st.integers(min_value=0, max_value=29))
def test_ids_of_ended_attempts_are_stored_as_merged_ranges_whatever_order_they_are_added_in(
    order, count
):
    retired, expected = RetiredAttempts(), set(order[:count])
    for attempt in order[:count]:
        retired.add(attempt)
        retired.add(attempt)
    assert {n for n in range(-1, 32) if n in retired} == expected
    assert retired.range_count == sum(1 for n in expected if n - 1 not in expected)

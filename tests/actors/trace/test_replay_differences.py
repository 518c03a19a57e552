"""The words for each kind of difference between a run and its replay."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.trace import checksums
from cluster_reconciler.actors.trace.checksums import (
    NAMED_MAX,
    PlanChecksum,
    effect_checksum,
    plan_checksum,
    state_checksums,
)
from cluster_reconciler.actors.trace.differences import (
    Mismatch,
    compare_calls,
    compare_effects,
    compare_exceptions,
    compare_plan,
    compare_state,
)
from cluster_reconciler.actors.trace.format import (
    ExecutorCall,
    OpaqueMessage,
    SubmitAnswer,
    TraceLine,
)
from cluster_reconciler.decider import ClusterState, Dispatch, ManagedNode, ReconcilePlan
from cluster_reconciler.decider.state import Absence
from cluster_reconciler.messages import CreateLease, OperationId, PlannedEffect, Trigger
from tests.kits.decider.decider_words import ready

NOW = datetime(2026, 1, 2, tzinfo=UTC)
LATER = NOW + timedelta(seconds=1)
NODE = "n-0"
ONE, TWO = OperationId(1, 1), OperationId(1, 2)
SUBMIT, WITHDRAW = ExecutorCall.SUBMIT, ExecutorCall.WITHDRAW
STATE = ClusterState(1, 9, {NODE: ready()})
EMPTY = replace(STATE, nodes={})
CREATE = CreateLease(ready().record.desired)
EFFECT = PlannedEffect(NODE, ONE, CREATE)
CHECKSUM_ONLY = (
    "n-0 differs in what the trace keeps only a checksum of: its spec, connection, swarm member, "
    "reasons, or counters"
)


def line_of(state, *touched):
    """The line of a run with this state."""
    return TraceLine(1, NOW, "driver", Trigger(), (), *state_checksums(state, touched))


def with_node(**changes):
    return replace(STATE, nodes={NODE: replace(STATE.nodes[NODE], **changes)})


def test_replay_treats_exceptions_of_the_same_type_as_equal():
    assert compare_exceptions("KeyError: 'a'", "KeyError: 'b'") is None


@pytest.mark.parametrize(
    ("run", "replayed", "field", "expected", "found", "words"),
    [
        (
            STATE, with_node(attempt=4), "attempt", "1", "4",
            "n-0: attempt: the run had 1, the replay has 4",
        ),
        (
            STATE, EMPTY, "presence", "there", "gone",
            "n-0 is there in the run and gone in the replay",
        ),
        (
            EMPTY, STATE, "presence", "gone", "there",
            "n-0 is gone in the run and there in the replay",
        ),
        (STATE, with_node(cancel_failures=3), "other", "", "", CHECKSUM_ONLY),
    ],
    ids=["a field", "gone", "there", "only a checksum"],
)  # fmt: skip
def test_a_node_that_differs_between_run_and_replay_is_reported_with_the_field_and_both_values(
    run, replayed, field, expected, found, words
):
    unlike = compare_state(line_of(run, NODE), replayed, [NODE])
    *_, told = unlike.reason.partition("the replay changed n-0; ")
    assert (unlike.node, unlike.field, unlike.expected, unlike.found, told) == (
        NODE, field, expected, found, words,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("in_run", "in_replay", "end"),
    [
        ([NODE], [], "no node; the run changed n-0, the replay did not"),
        ([], [NODE], "the replay changed n-0; the replay changed n-0, the run did not"),
    ],
)
def test_replay_reports_when_it_disagrees_with_the_trace_about_whether_a_node_changed(
    in_run, in_replay, end
):
    unlike = compare_state(line_of(STATE, *in_run), STATE, in_replay)
    words = {True: "changed", False: "not changed"}
    assert unlike == Mismatch(
        unlike.reason, NODE, "changed", words[bool(in_run)], words[bool(in_replay)]
    )
    assert unlike.reason.endswith(end)


def test_replay_explains_each_kind_of_cluster_state_mismatch_in_words():
    allocator = compare_state(line_of(STATE), replace(STATE, next_attempt_id=10), [])
    assert (allocator.field, allocator.found) == ("next_attempt_id", "10")
    assert "the replay has 10 and 1" in allocator.reason

    opaque = replace(line_of(STATE, NODE), message=OpaqueMessage("Strange"))
    assert compare_state(opaque, STATE, []).reason.endswith(
        "the message could not be written into the trace, it was a Strange"
    )

    many = compare_state(replace(line_of(STATE), digest="0"), STATE, [f"n-{n}" for n in range(8)])
    assert "the replay changed n-0, n-1, n-2, n-3, n-4 and 3 more; " in many.reason


@pytest.mark.parametrize(
    ("calls", "answers", "reason"),
    [
        ([(SUBMIT, ONE)], [], "the replay asked the executor to submit op(1,1), the run did not"),
        (
            [(SUBMIT, ONE)], [SubmitAnswer(TWO)],
            "the replay asked the executor to submit op(1,1), the run to submit op(1,2)",
        ),
        (
            [(SUBMIT, ONE)], [SubmitAnswer(ONE), SubmitAnswer(TWO, call=WITHDRAW)],
            "the run asked the executor to withdraw op(1,2), the replay did not",
        ),
    ],
    ids=["more", "another", "fewer"],
)  # fmt: skip
def test_replay_explains_how_its_executor_calls_differ_from_those_of_the_recorded_run(
    calls, answers, reason
):
    unlike = compare_calls(calls, answers)
    assert (unlike.reason, unlike.node, unlike.field) == (reason, None, "calls")


def test_replay_explains_a_mismatch_in_a_provider_call_or_a_plan_in_words():
    other = replace(EFFECT, command=replace(CREATE, adopt_only=True))
    assert compare_effects(
        [other], [SubmitAnswer(ONE, effect=effect_checksum(EFFECT).sum)]
    ).reason == (
        "the effect op(1,1) of n-0, a create_lease, is not the one that the run submitted under "
        "that name"
    )
    assert compare_plan(PlanChecksum(0), None).reason == "the run had a plan, the replay has none"


def test_the_plan_checksum_covers_every_field_of_the_plan():
    plan = ReconcilePlan((Dispatch(EFFECT), Dispatch(EFFECT)), 4, NOW, (), True)
    mark = plan_checksum(plan, [], LATER, ["n-1"])
    sums = mark.actions_sum, mark.held_back_sum
    assert mark == PlanChecksum(sums[0], {"Dispatch": 2}, NOW, LATER, 4, 1, sums[1], True)
    assert 0 not in sums
    submitted = plan_checksum(plan, [effect_checksum(EFFECT)], LATER, {"n-1"})
    assert submitted == mark


def test_the_plan_checksum_uses_the_count_of_waiting_nodes_instead_of_their_names_when_there_are_many():
    plan = ReconcilePlan((), 1)
    names = [f"n-{number}" for number in range(NAMED_MAX + 1)]
    few = [plan_checksum(plan, [], None, some) for some in (names[1:], set(names[1:]), names[:-1])]
    many = [plan_checksum(plan, [], None, some) for some in (names, {*names[1:], "m"})]
    assert few[0] == few[1] != few[2]
    assert many == [PlanChecksum(0, observed_generation=1, held_back=NAMED_MAX + 1)] * 2


@pytest.mark.parametrize("count", [0, 3])
def test_the_state_digest_changes_when_a_node_or_cluster_field_changes(count):
    nodes = {f"n-{number:02}": ready() for number in range(count)}
    state = ClusterState(3, 9, nodes)
    found, changed = state_checksums(state, set(nodes))
    assert list(changed) == sorted(nodes)

    others = [replace(state, next_attempt_id=8), replace(state, observed_generation=2)]
    others += [
        replace(state, nodes={**nodes, node_id: replace(node, **change)})
        for node_id, node in nodes.items()
        for change in (
            {"attempt": 77},
            {"ready_at": NOW},
            {"started_at": NOW + timedelta(microseconds=1)},
            {"failures_before_ready": 9},
            {"missing": Absence("not listed", NOW)},
            {"next_operation_sequence": 99},
            {"active_bootstrap": 99},
            {"deleting_since": NOW},
            {"cancel_deadline": NOW},
            {"cancel_failures": 9},
            {"addresses": (("head-0", "192.0.2.1"),)},
            {"trial_time": timedelta(seconds=9)},
            {"record": replace(node.record, failed_reason="it")},
            {"retry": replace(node.retry, last_error="it")},
        )
    ]
    digests = {found, *(state_checksums(other, set(nodes))[0] for other in others)}
    assert len(digests) == 1 + len(others)


@pytest.mark.parametrize(
    "field", sorted({*ManagedNode.__struct_fields__} - {"record", "pending", "retry", "progress"})
)
def test_the_checksum_of_a_node_covers_each_of_its_fields(field):
    assert line_of(with_node(**{field: "other"}), NODE).digest != line_of(STATE, NODE).digest


def test_equal_node_settings_give_the_same_state_checksum_whether_or_not_it_is_cached(monkeypatch):
    monkeypatch.setattr(checksums, "SPECS_MAX", 2)
    record = STATE.nodes[NODE].record
    spec = record.desired
    other = replace(spec, shape=replace(spec.shape, image="another"))
    first, second, *later = [
        state_checksums(with_node(record=replace(record, desired=desired)), [NODE])[0]
        for desired in (spec, other, replace(spec), replace(other), spec, other)
    ]
    assert first != second
    assert later == [first, second, first, second]
    assert len(checksums._spec_sums) <= 2

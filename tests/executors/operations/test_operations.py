"""Stepped executors: which operations run, which wait, and which never begin."""

from datetime import timedelta
from threading import Event, Thread
from time import monotonic

import pytest

from cluster_reconciler.executors import RunningOperation, Stream, SubmissionRefused
from cluster_reconciler.executors.redaction.secret_references import MASK
from cluster_reconciler.messages import (
    Disposition,
    EffectError,
    LeaseAbsent,
    OperationId,
    OperationKind,
)
from tests.kits.executors_kit import (
    DESTROY,
    FOUND,
    IDENTITY,
    LOOK_UP,
    START,
    T0,
    Rig,
    create,
    effect,
)
from tests.kits.internals import attempt_count, operation_count
from tests.kits.log_kit import logged
from tests.kits.waiting import DEADLINE_S

ONE = create(1).operation


@pytest.fixture
def rig():
    return Rig()


def refuses(rig, effect, why):
    with pytest.raises(SubmissionRefused, match=why):
        rig.executors.submit(effect)
    return True


def test_submitting_an_operation_twice_calls_the_provider_once_and_repeats_the_result(rig):
    assert [rig.run(create(1)), rig.run(create(1))] == [FOUND, FOUND]
    assert refuses(rig, create(1, image="other"), r"op\(1,1\) of node g-0 .* with different input")
    assert rig.world.story() == ["create_lease"]


def test_resubmitting_a_pending_operation_yields_a_single_result(rig):
    rig.executors.submit(create(1))
    rig.executors.submit(create(1))
    assert (rig.answers, rig.observed) == ([], [])
    rig.pump()
    assert rig.outcomes == [FOUND]


def test_a_second_provider_call_for_a_node_is_refused_while_its_first_is_queued_or_running(rig):
    rig.during(rig.script.create(), lambda: refuses(rig, create(2), "is running; wait for its"))
    rig.executors.submit(create(1))
    assert refuses(rig, create(2), r"op\(1,1\) \(create_lease\) .* is waiting")
    rig.pump()
    rig.submit(create(2))
    assert rig.outcomes == [FOUND, FOUND]


def test_only_one_operation_can_be_queued_while_a_timed_out_operation_is_still_running(rig):
    def expire():
        assert not rig.executors.expire(ONE)
        rig.executors.submit(create(2))
        refuses(rig, create(3), r"op\(1,2\) \(create_lease\) .* is waiting")

    rig.during(rig.script.create(), expire)
    rig.submit(create(1))
    assert rig.outcomes == [FOUND, FOUND]


def test_executors_list_a_running_operation_with_its_kind_and_start_time(rig):
    seen = []
    rig.during(rig.script.create(), lambda: seen.extend(rig.executors.running))
    rig.submit(create(1))
    assert seen == [RunningOperation(IDENTITY, ONE, OperationKind.CREATE_LEASE, T0)]
    assert rig.executors.running == ()


@pytest.mark.parametrize("way", ["withdraw", "expire"])
def test_an_operation_can_be_withdrawn_only_before_starting(rig, way):
    withdraw = getattr(rig.executors, way)
    rig.executors.submit(create(1))
    assert withdraw(ONE)
    rig.pump()
    assert (rig.answers, rig.world.story()) == ([], [])
    assert rig.run(create(1)) == EffectError("withdrawn before it began", not_run=True)
    assert rig.run(create(2)) == FOUND
    begun_or_unknown = create(2).operation, OperationId(1, 99), OperationId(9, 9)
    assert [withdraw(operation) for operation in begun_or_unknown] == [False] * 3


def test_executors_refuse_a_provider_call_that_names_the_wrong_node_or_an_unknown_provider(rig):
    rig.run(create(1))
    assert refuses(rig, create(2, node="g-1"), "attempt 1 belongs to node g-0, not to g-1")
    assert refuses(rig, create(1, 2, provider="nebula"), "provider 'nebula' is not known")
    other_node = effect(1, create(1, node="g-1").command, 2)
    assert refuses(rig, other_node, "the operation's command is for node g-1 of run 7")


def test_a_provider_call_that_gets_no_thread_counts_as_not_run(rig, monkeypatch):
    def no_thread(*_arguments):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(rig.spawner, "spawn", no_thread)
        error = rig.run(create(1))
    assert (error.not_run, "can't start new thread" in error.reason) == (True, True)
    assert rig.run(create(2)) == FOUND


def test_a_thread_that_is_refused_because_the_cluster_closes_is_not_reported(rig, monkeypatch):
    def close_first(*_arguments):
        rig.executors.close(timedelta(0))
        raise RuntimeError("the run is stopping")

    reported = []
    rig.executors.report_spawn = reported.append
    monkeypatch.setattr(rig.spawner, "spawn", close_first)

    assert refuses(rig, create(1), "the run is stopping")
    assert reported == []


def test_executors_forget_a_finished_node_attempt_and_refuse_further_operations_for_it(rig):
    rig.run(create(1))
    for attempt in (1, 2):  # The second was never seen.
        rig.executors.retire(attempt)
        assert refuses(rig, create(2, attempt), f"attempt {attempt} is retired")
    assert (attempt_count(rig.executors), operation_count(rig.executors)) == (0, 0)


def test_an_executor_shut_down_during_a_provider_call_still_delivers_the_result(rig):
    kept = []

    def retire():
        rig.executors.retire(1)
        kept.append((attempt_count(rig.executors), len(rig.executors.running)))

    rig.during(rig.script.create(), retire)
    with logged() as lines:
        rig.submit(create(1))
    assert (kept, attempt_count(rig.executors), rig.sequences, lines) == ([(1, 1)], 0, [1], [])


def test_closing_executors_waits_for_running_operations_until_the_timeout(rig):
    timeout, waited = timedelta(milliseconds=20), []

    def close():
        began = monotonic()
        left = rig.executors.close(timeout)
        waited.append((len(left), monotonic() - began >= timeout.total_seconds()))

    rig.during(rig.script.create(), close)
    rig.submit(create(1))
    assert waited == [(1, True)]


def test_closing_executors_returns_when_the_last_operation_finishes(rig, monkeypatch):
    changed, waits = rig.executors._changed, Event()
    wait = changed.wait
    closing = Thread(target=rig.executors.close, args=[timedelta(seconds=60)], daemon=True)

    def announced(timeout=None):
        waits.set()
        return wait(timeout)

    def close():
        closing.start()
        assert waits.wait(DEADLINE_S)

    monkeypatch.setattr(changed, "wait", announced)
    rig.during(rig.script.create(), close)
    assert rig.run(create(1)) == FOUND
    closing.join(DEADLINE_S)
    assert not closing.is_alive()


KILLED = EffectError("executor died: SystemExit: killed", Disposition.AMBIGUOUS)


def test_if_the_executor_crashes_after_creating_a_machine_the_next_create_reuses_that_machine(rig):
    rig.script.create().fail_after_effect(SystemExit("killed"))
    assert [rig.run(create(1)), rig.run(create(1)), rig.run(create(2))] == [KILLED, KILLED, FOUND]
    assert rig.world.story() == ["create_lease", "find_lease"]


def test_after_a_create_call_crashes_the_machine_counts_as_absent_if_it_does_not_appear_in_time():
    rig = Rig(settle=10)
    rig.script.create().fail(SystemExit("killed"))
    rig.run(create(1))
    rig.clock.advance(timedelta(seconds=10))
    assert rig.run(create(2)) == LeaseAbsent(conclusive=True)


def test_an_executor_that_crashes_while_shutting_down_is_not_leaked(rig):
    def retire_and_die():
        rig.executors.retire(1)
        raise SystemExit("killed")

    rig.during(rig.script.create(), retire_and_die)
    assert rig.run(create(1)) == KILLED
    assert attempt_count(rig.executors) == 0


def test_failing_to_deliver_a_provider_calls_result_is_logged_and_blocks_no_later_call():
    def deaf(_message):
        raise RuntimeError("mailbox closed")

    rig = Rig(reply=deaf)
    with logged() as lines:
        rig.submit(create(1), effect(2, LOOK_UP), effect(3, DESTROY))
    assert (
        lines
        == [
            (
                "ERROR internal error: the message ExecutorResult could not be sent to the driver: "
                "RuntimeError: mailbox closed"
            )
        ]
        * 3
    )
    assert rig.world.story() == ["create_lease", "lookup_endpoint", "destroy_lease"]


WRONG = "expected the output line's number to be int, found str"


def context_of(rig):
    """The context of the one session, once it has started."""
    rig.submit(create(1), effect(2, START))
    return rig.world.sessions[0].context


def test_the_callbacks_for_node_output_and_for_dropped_lines_receive_the_nodes_identity():
    lines, dropped = [], []
    rig = Rig(output=lambda *line: lines.append(line), dropped=lambda *why: dropped.append(why))
    context = context_of(rig)
    context.output(Stream.STDOUT, 1, "up")
    context.output(Stream.STDOUT, "2", "of no number")
    assert lines == [(IDENTITY, Stream.STDOUT, 1, "up")]
    [(identity, why)] = dropped
    assert (identity, why.partition("): ")[2]) == (IDENTITY, WRONG)


def test_a_warning_is_logged_when_a_provider_reports_node_output_with_an_invalid_line_number(rig):
    context = context_of(rig)
    with logged() as lines:
        context.output(Stream.STDOUT, 1, "up")
        context.output(Stream.STDOUT, "2", "of no number")
    [line] = lines
    assert line.startswith(f"WARNING {IDENTITY}, ")
    assert line.endswith(WRONG)


ENDS = {
    "attempt 1 is retired": lambda executors: executors.retire(1),
    "the executors are closed": lambda executors: executors.close(timedelta(0)),
}


@pytest.mark.parametrize("why", ENDS)
def test_queued_provider_calls_never_run_after_the_nodes_attempt_ends_or_the_executors_close(
    rig, why
):
    context = context_of(rig)
    heard = len(rig.observed)
    rig.executors.submit(create(3))
    ENDS[why](rig.executors)
    rig.pump()
    context.lost("gone")
    assert (rig.sequences, len(rig.observed)) == ([1, 2], heard)
    assert refuses(rig, create(4), why)
    assert attempt_count(rig.executors) == ("closed" in why)


def test_a_nodes_text_is_redacted_using_only_its_own_secrets(rig):
    context_of(rig)
    masked = [rig.executors.mask_secrets(attempt, "swarm-token of \ud800") for attempt in (1, 9)]
    assert masked == [MASK + " of \\ud800", "swarm-token of \\ud800"]

"""Reports of a session that is not known yet: they are kept until the result of its start."""

import pytest

from cluster_reconciler.decider import observe, refusal
from cluster_reconciler.decider.folding.observe import KEPT_MAX
from cluster_reconciler.messages import (
    BootstrapAbsent,
    BootstrapClosed,
    BootstrapStage,
    BootstrapStarted,
    NodeStage,
    SwactorJoined,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    CLOSED,
    JOINED,
    SESSION,
    answered,
    at,
    fold,
    seen,
    starting,
)
from tests.kits.decider.sessions import ENDS, FAILED, WAY


@pytest.fixture(params=["pending", "ambiguous"])
def unknown(request):
    """A start that is pending, or whose outcome is unknown."""
    return starting() if request.param == "pending" else w.unsure_start()


def started(node, session=SESSION):
    if node.pending is None:
        node = w.dispatched(node, at(500))
    return answered(node, BootstrapStarted(session), at(500))


def test_an_early_join_report_is_applied_once_the_session_is_known(unknown):
    node = started(fold(fold(unknown, JOINED), SwactorJoined(SESSION, "swactor-2")))

    assert (node.record.stage, node.kept) == (NodeStage.SWACTOR_JOINED, ())
    assert node.record.swactor.swactor_id == "swactor-1"


@pytest.mark.parametrize("end", ENDS, ids=str)
def test_an_early_end_report_fails_the_attempt_once_the_session_is_known(unknown, end):
    node = started(fold(fold(unknown, end), seen(BootstrapStage.SSH_READY)))

    assert node.record.stage is NodeStage.FAILED
    assert node.retry.consecutive_failures == unknown.retry.consecutive_failures + 1


def test_a_buffered_join_is_applied_before_a_buffered_end(unknown):
    node = fold(fold(unknown, CLOSED), JOINED)

    assert started(node).record.ready
    assert started(fold(node, seen(BootstrapStage.CANCELLED))) == started(node)


def test_a_buffered_earlier_stage_does_not_replace_a_later_stage(unknown):
    node = fold(unknown, seen(BootstrapStage.BOOT_CHECKING, 10))

    facts = started(fold(node, seen(BootstrapStage.SSH_READY, 3))).record.bootstrap

    assert (facts.last_stage, facts.last_stdout_seq) == (BootstrapStage.BOOT_CHECKING, 10)


@pytest.mark.parametrize("end", [BootstrapStage.CONVERGED, BootstrapStage.CLOSED])
@pytest.mark.parametrize("stage", WAY)
def test_stage_reports_after_a_buffered_end_are_ignored(stage, end):
    node = fold(w.deleting(fold(starting(), JOINED)), seen(end))

    assert started(fold(node, seen(stage))).record.bootstrap.last_stage is end


def test_buffered_reports_of_another_session_are_dropped(unknown):
    node = started(fold(unknown, JOINED), 42)

    assert (node.record.stage, node.kept) == (NodeStage.BOOTSTRAP_RUNNING, ())


def test_a_duplicate_of_a_buffered_report_is_ignored(unknown):
    node = fold(unknown, JOINED)

    assert observe(node, JOINED, w.T0, w.POLICY) is node
    assert refusal(node, JOINED) == "kept already"


def test_the_buffer_of_early_reports_keeps_only_the_newest(unknown):
    for number in range(100):
        unknown = fold(unknown, BootstrapClosed(number))

    assert [one.session_id for one in unknown.kept] == list(range(100 - KEPT_MAX, 100))


@pytest.mark.parametrize("first", [JOINED, *ENDS], ids=str)
def test_output_reports_do_not_evict_a_buffered_join_or_end(unknown, first):
    node = fold(unknown, first)
    for line in range(100):
        node = fold(node, seen(BootstrapStage.STDOUT_STREAMING, line))

    assert first in node.kept
    assert started(node).record.bootstrap.last_stdout_seq == 99


def test_the_first_of_several_buffered_ends_gives_the_failure_reason():
    node = started(fold(fold(starting(), FAILED), CLOSED))

    assert (node.record.failed_reason, node.active_bootstrap) == ("exit 1", SESSION)


@pytest.mark.parametrize(
    ("answer", "kept"),
    [
        (BootstrapAbsent(), ()),
        (BootstrapAbsent(conclusive=False), (JOINED,)),
        (w.AMBIGUOUS, (JOINED,)),
        (w.failed("again", not_run=True), (JOINED,)),
    ],
    ids=str,
)
def test_buffered_reports_are_dropped_when_no_session_can_exist(answer, kept):
    node = fold(w.dispatched(w.unsure_start(), at(500)), JOINED)

    assert answered(node, answer, at(500)).kept == kept


def test_buffered_reports_are_dropped_when_the_start_or_the_attempt_fails():
    node = fold(starting(), JOINED)

    assert answered(node, BootstrapAbsent(), at(500)).kept == ()
    assert answered(w.deleting(node), w.failed()).kept == ()
    assert w.lost(node).kept == ()


def test_a_session_found_during_cleanup_gets_its_buffered_reports():
    node = started(w.deleting(fold(starting(), JOINED)))

    assert (node.active_bootstrap, node.record.ready) == (SESSION, False)
    assert node.record.swactor is not None
    assert node.record.stage is NodeStage.ENDPOINT_KNOWN

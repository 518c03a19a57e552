"""Reports of a session that is not known yet: they are kept until the result of its start."""

import pytest

from cluster_reconciler.decider import observe, refusal
from cluster_reconciler.decider.folding.observe import BUFFERED_REPORTS_MAX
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


def test_a_node_may_join_the_cluster_before_the_provider_confirms_starting_it(
    unknown,
):
    node = started(fold(fold(unknown, JOINED), SwactorJoined(SESSION, "swactor-2")))

    assert (node.record.stage, node.kept) == (NodeStage.SWACTOR_JOINED, ())
    assert node.record.swactor.swactor_id == "swactor-1"


@pytest.mark.parametrize("end", ENDS, ids=str)
def test_an_aborted_startup_reported_before_the_providers_reply_still_fails_the_node(unknown, end):
    node = started(fold(fold(unknown, end), seen(BootstrapStage.SSH_READY)))

    assert node.record.stage is NodeStage.FAILED
    assert node.retry.consecutive_failures == unknown.retry.consecutive_failures + 1


def test_a_node_becomes_ready_even_if_its_startup_reports_arrive_in_reverse_order(
    unknown,
):
    node = fold(fold(unknown, CLOSED), JOINED)

    assert started(node).record.ready
    assert started(fold(node, seen(BootstrapStage.CANCELLED))) == started(node)


def test_a_late_report_of_an_earlier_startup_stage_does_not_set_back_a_nodes_progress(
    unknown,
):
    node = fold(unknown, seen(BootstrapStage.BOOT_CHECKING, 10))

    facts = started(fold(node, seen(BootstrapStage.SSH_READY, 3))).record.bootstrap

    assert (facts.last_stage, facts.last_stdout_seq) == (BootstrapStage.BOOT_CHECKING, 10)


@pytest.mark.parametrize("end", [BootstrapStage.CONVERGED, BootstrapStage.CLOSED])
@pytest.mark.parametrize("stage", WAY)
def test_a_node_keeps_its_final_startup_stage_when_a_progress_report_arrives_afterwards(stage, end):
    node = fold(w.deleting(fold(starting(), JOINED)), seen(end))

    assert started(fold(node, seen(stage))).record.bootstrap.last_stage is end


def test_a_nodes_join_report_is_ignored_if_its_session_id_does_not_match(unknown):
    node = started(fold(unknown, JOINED), 42)

    assert (node.record.stage, node.kept) == (NodeStage.BOOTSTRAP_RUNNING, ())


def test_a_duplicate_report_of_joining_the_cluster_is_not_buffered_twice(unknown):
    node = fold(unknown, JOINED)

    assert observe(node, JOINED, w.T0, w.POLICY) is node
    assert refusal(node, JOINED) == "kept already"


def test_a_full_buffer_of_startup_reports_drops_the_oldest_reports(
    unknown,
):
    for number in range(100):
        unknown = fold(unknown, BootstrapClosed(number))

    assert [one.session_id for one in unknown.kept] == list(range(100 - BUFFERED_REPORTS_MAX, 100))


@pytest.mark.parametrize("first", [JOINED, *ENDS], ids=str)
def test_a_flood_of_output_does_not_evict_important_startup_reports_from_the_buffer(unknown, first):
    node = fold(unknown, first)
    for line in range(100):
        node = fold(node, seen(BootstrapStage.STDOUT_STREAMING, line))

    assert first in node.kept
    assert started(node).record.bootstrap.last_stdout_seq == 99


def test_a_node_that_reports_a_startup_failure_and_then_a_closed_session_keeps_the_first_reason():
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
def test_buffered_startup_reports_are_kept_while_the_node_may_have_started(answer, kept):
    node = fold(w.dispatched(w.unsure_start(), at(500)), JOINED)

    assert answered(node, answer, at(500)).kept == kept


def test_buffered_startup_reports_are_discarded_when_the_node_fails_or_is_lost():
    node = fold(starting(), JOINED)

    assert answered(node, BootstrapAbsent(), at(500)).kept == ()
    assert answered(w.deleting(node), w.failed()).kept == ()
    assert w.lost(node).kept == ()


def test_a_node_deleted_during_startup_does_not_become_ready():
    node = started(w.deleting(fold(starting(), JOINED)))

    assert (node.active_bootstrap, node.record.ready) == (SESSION, False)
    assert node.record.swactor is not None
    assert node.record.stage is NodeStage.ENDPOINT_KNOWN

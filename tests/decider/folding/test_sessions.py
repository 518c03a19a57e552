"""What reports of the active session, and the loss of a node, change."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import observe, refusal
from cluster_reconciler.decider.allowances import join_deadline
from cluster_reconciler.messages import (
    BootstrapFacts,
    NodeLost,
    NodeStage,
    SwactorFacts,
    SwactorJoined,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    CLOSED,
    SESSION,
    at,
    bootstrapping,
    but,
    fold,
    joined,
    seen,
)
from tests.kits.decider.sessions import ENDS, FAILED, WAY, Stage


def refused(node, news):
    """Why the report is ignored, after a check that it changes nothing."""
    assert observe(node, news, w.T0, w.POLICY) is node
    return refusal(node, news)


# -- the join and the hand-over -------------------------------------------------------------------


def test_a_node_that_joins_the_cluster_moves_to_the_joined_stage_unless_it_is_being_deleted():
    facts = SwactorFacts("swactor-1", at(3))
    progress = join_deadline(w.unsure_start(), at(3), w.POLICY)

    for before, moved in (
        (bootstrapping(), {"stage": NodeStage.SWACTOR_JOINED, "progress": progress}),
        (w.deleting(bootstrapping()), {}),
    ):
        assert fold(before, w.JOINED, at(3)) == but(before, swactor=facts, **moved)


@pytest.mark.parametrize("end", [CLOSED, seen(Stage.CONVERGED)], ids=str)
def test_a_late_provider_reply_does_not_affect_a_node_that_has_finished_starting(end):
    # given a hand-over that is still pending
    node = fold(w.handing_over(), end, at(5))
    assert node.record.ready

    # then its result changes nothing any more, not even when it is a failure
    for late in (w.ACCEPTED, w.failed(), w.AMBIGUOUS):
        assert w.answered(node, late, at(6)) == but(node, pending=None)


@pytest.mark.parametrize(
    ("node", "end", "stage"),
    [
        (bootstrapping(), CLOSED, Stage.CLOSED),
        (joined(), CLOSED, Stage.CLOSED),
        (w.deleting(joined()), CLOSED, Stage.CLOSED),
        (joined(), seen(Stage.CONVERGED), Stage.CONVERGED),
    ],
)
def test_a_node_records_when_and_at_which_stage_its_startup_ended(node, end, stage):
    node = fold(node, end, at(7))

    assert node.active_bootstrap is None
    assert node.record.bootstrap == BootstrapFacts(SESSION, stage, None, None, at(7), stage)


# -- ends before the join, and losses -------------------------------------------------------------


@pytest.mark.parametrize("end", ENDS, ids=str)
def test_a_node_fails_if_its_startup_ends_before_it_has_joined_the_cluster(end):
    node = fold(bootstrapping(), end, at(3))

    assert (node.record.stage, node.record.failed_at) == (NodeStage.FAILED, at(3))
    assert (node.retry.consecutive_failures, node.retry.restart_at) == (1, at(4))
    assert node.retry.last_error == node.record.failed_reason
    assert node.record.failed_reason
    assert node.progress is None


def test_a_startup_failure_reason_names_the_failed_stage_and_includes_the_nodes_error_message():
    reasons = [fold(bootstrapping(), end).record.failed_reason for end in ENDS[-2:]]

    assert reasons == [
        "its command did not start",
        "it could not connect: no route",
    ]


def test_a_node_that_has_already_failed_ignores_later_errors_and_startup_reports():
    # given an attempt that fails because its session is cancelled after the join
    node = fold(w.handing_over(), seen(Stage.CANCELLED), at(1))
    assert (node.record.stage, node.active_bootstrap) == (NodeStage.FAILED, None)

    # then neither its hand-over, nor a loss, nor a report of its session fails it again
    assert w.answered(node, w.failed("later"), at(2)) == but(node, pending=None)
    for news in (w.GONE, w.JOINED, *ENDS, seen(Stage.SSH_READY)):
        reason = "it has failed already: its command was stopped"
        assert refused(node, news) == reason


@pytest.mark.parametrize(
    "node",
    [w.new(), w.starting(), w.reachable(), bootstrapping(), joined(), w.handing_over(), w.ready()],
    ids=lambda node: node.record.stage,
)
def test_a_node_reported_lost_is_marked_failed_however_far_its_startup_has_got(node):
    reason = "no heartbeat"
    failure = {"stage": NodeStage.FAILED, "failed_at": at(3), "failed_reason": reason}
    retry = {"consecutive_failures": 1, "restart_at": at(4), "last_error": reason}

    assert fold(node, NodeLost("no heartbeat"), at(3)) == but(
        node, ready=False, progress=None, last_error_attempt=1, **failure, **retry
    )


@pytest.mark.parametrize(("lost_at", "count"), [(9, 6), (68.999, 6), (69, 1), (1000, 1)])
def test_a_lost_nodes_failure_count_is_reset_only_if_the_node_had_been_ready_for_a_minute(
    lost_at, count
):
    node = w.answered(w.with_failures(w.handing_over(), 5), w.ACCEPTED, at(9))

    assert w.lost(node, at(lost_at)).retry.consecutive_failures == count


@pytest.mark.parametrize("end", [end for end in ENDS if end != FAILED], ids=str)
def test_an_aborted_startup_is_not_a_failure_for_a_node_being_deleted(end):
    before = w.deleting(joined())

    node = fold(before, end, at(3))

    running = SESSION if end in ENDS[5:] else None
    assert node == but(before, bootstrap=node.record.bootstrap, active_bootstrap=running)


# -- stages and output ----------------------------------------------------------------------------


def facts_after(*news):
    node = bootstrapping()
    for one in news:
        node = observe(node, one, at(1), w.POLICY)
    return node.record.bootstrap


def test_a_startup_progress_report_updates_only_the_progress_fields_of_the_nodes_record():
    node = fold(bootstrapping(), seen(Stage.BOOT_CHECKING, 3, 4), at(1))

    facts = BootstrapFacts(SESSION, Stage.BOOT_CHECKING, 3, 4, at(1), Stage.BOOT_CHECKING)
    assert node.record == but(bootstrapping(), bootstrap=facts).record


@pytest.mark.parametrize(("earlier", "later"), list(pairwise(WAY)))
def test_a_nodes_startup_deadline_is_extended_only_by_reports_of_forward_progress(earlier, later):
    before = observe(bootstrapping(), seen(earlier), at(1), w.POLICY)
    assert before.record.bootstrap.last_stage is earlier

    after = fold(before, seen(later), at(2))

    assert after.record.bootstrap.last_stage is later
    assert after.progress == join_deadline(w.unsure_start(), at(2), w.POLICY)
    assert refusal(after, seen(earlier)) == "it says nothing new"


def test_an_out_of_order_startup_report_never_moves_progress_or_line_counts_backwards():
    facts = facts_after(seen(Stage.BOOT_CHECKING, 3, 4), seen(Stage.SSH_READY, 5, 2))

    assert facts == BootstrapFacts(SESSION, Stage.BOOT_CHECKING, 5, 4, at(1), Stage.BOOT_CHECKING)


@pytest.mark.parametrize(("stdout", "stderr"), [(7, None), (None, 7), (0, 0)])
def test_a_nodes_last_output_line_number_is_stored_separately_for_stdout_and_stderr(stdout, stderr):
    facts = facts_after(seen(Stage.CREATED, stdout, stderr))

    assert (facts.last_stdout_seq, facts.last_stderr_seq) == (stdout, stderr)


def test_an_output_stream_error_during_node_startup_does_not_prevent_recording_later_startup_stages():
    error, checking = seen(Stage.STREAM_ERROR), seen(Stage.BOOT_CHECKING)

    facts = facts_after(checking, error, error, seen(Stage.SSH_READY))
    assert (facts.last_stage, facts.furthest_stage) == (Stage.STREAM_ERROR, Stage.BOOT_CHECKING)
    assert facts_after(error, checking).last_stage is Stage.BOOT_CHECKING


def test_a_nodes_startup_deadline_is_extended_as_long_as_copying_files_to_it_makes_progress():
    node = bootstrapping()
    for second in 3, 5:
        progress = join_deadline(node, at(second), w.POLICY)

        after = fold(node, seen(Stage.COPYING), at(second))

        assert after.progress == progress != node.progress
        assert after.record.bootstrap.last_stage is node.record.bootstrap.last_stage
        node = after
    assert fold(w.deleting(node), seen(Stage.COPYING), at(9)).progress is None


def test_progress_in_copying_files_extends_the_deadline_of_the_call_that_starts_the_node():
    node = w.starting()
    for second in 3, 5:
        node = fold(node, seen(Stage.COPYING), at(second))

        assert node.pending.deadline == at(second) + w.POLICY.operation_timeout
        assert replace(node, pending=None) == replace(w.starting(), pending=None)
    assert refusal(w.unsure_start(), seen(Stage.COPYING))


# -- reports that are ignored ---------------------------------------------------------------------

CHECKED = fold(bootstrapping(), seen(Stage.BOOT_CHECKING, 3, 4))
NOTHING_NEW = "it says nothing new"
NO_SESSION = "session 41 is not active, no session is"
DELETED = "the node is being deleted already"


@pytest.mark.parametrize(
    ("node", "news", "reason"),
    [
        (joined(), SwactorJoined(SESSION, "b"), "the node has joined already, as swactor-1"),
        (w.ready(), CLOSED, NO_SESSION),
        (w.ready(), seen(Stage.CANCELLED), NO_SESSION),
        (w.unsure_create(), CLOSED, NO_SESSION),
        (
            w.deleting(bootstrapping()),
            FAILED,
            "the node is being deleted: this failure needs no backoff",
        ),
        (w.deleting(w.ready()), w.GONE, DELETED),
        (w.destroyed(), w.GONE, DELETED),
        (CHECKED, seen(Stage.BOOT_CHECKING, 3, 4), NOTHING_NEW),
        (CHECKED, seen(Stage.SSH_READY, 2), NOTHING_NEW),
        (CHECKED, seen(Stage.CREATED), NOTHING_NEW),
        (CHECKED, seen(Stage.CREATED, -3, -1), NOTHING_NEW),
        (bootstrapping(), seen(Stage.CREATED, -3, -1), NOTHING_NEW),
        (
            fold(bootstrapping(), seen(Stage.CREATED, 0, 0)),
            seen(Stage.CREATED, -3, -1),
            NOTHING_NEW,
        ),
        (fold(joined(), seen(Stage.STREAM_ERROR)), seen(Stage.STREAM_ERROR), NOTHING_NEW),
    ],
)
def test_a_startup_report_that_does_not_fit_the_nodes_current_state_is_refused_with_a_reason(
    node, news, reason
):
    assert refused(node, news) == reason


@pytest.mark.parametrize("news", [w.JOINED, *ENDS, seen(Stage.SSH_READY)], ids=str)
def test_a_startup_report_is_ignored_unless_its_session_id_is_the_nodes_active_session(news):
    other = replace(news, session_id=40)

    assert refused(bootstrapping(), other) == "session 40 is not active, 41 is"
    assert refused(w.new(), other) == "session 40 is not active, no session is"


@pytest.mark.parametrize("news", [seen(Stage.BOOT_CHECKING, 3), w.JOINED, FAILED, CLOSED], ids=str)
def test_a_nodes_startup_progress_is_recorded_even_if_the_node_has_no_progress_record_yet(news):
    by_hand = but(bootstrapping(), bootstrap=None)

    node = fold(by_hand, news, at(5))

    assert node.record == fold(bootstrapping(at(5)), news, at(5)).record


def test_a_loss_without_a_reason_still_gives_the_node_an_error():
    assert fold(w.ready(), NodeLost("")).retry.last_error == "it was reported as lost"

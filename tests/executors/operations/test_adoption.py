"""An attempt never has two leases or two live sessions, whatever its provider does."""

from datetime import timedelta

import pytest

from cluster_reconciler.executors import ProviderError
from cluster_reconciler.executors.operations.provisioner import HeldResource
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import (
    BootstrapAbsent,
    BootstrapCancelled,
    BootstrapClosed,
    BootstrapConvergenceAccepted,
    BootstrapStarted,
    CancelBootstrap,
    Disposition,
    EffectError,
    EndpointLookup,
    LeaseAbsent,
    LeaseCreated,
    LeaseDestroyed,
    LeaseFacts,
)
from tests.kits.executors_kit import (
    ADOPT_LEASE,
    ADOPT_SESSION,
    CANCEL,
    CREATE,
    DESTROY,
    FACTS,
    FIRST,
    FOUND,
    HAND_OVER,
    IDENTITY,
    LOOK_UP,
    MEMORY,
    SECOND,
    START,
    STARTED,
    T0,
    Attempt,
)

DEFINITE, AMBIGUOUS, ENDING = Disposition
ABSENT, UNSEEN = LeaseAbsent(), LeaseAbsent(conclusive=False)
NO_SESSION, UNSEEN_SESSION = BootstrapAbsent(), BootstrapAbsent(conclusive=False)
CANCELLED, DESTROYED = BootstrapCancelled(), LeaseDestroyed()


@pytest.fixture
def attempt():
    return Attempt()


@pytest.fixture
def slow():
    """A provider that needs ten seconds to show what is new."""
    return Attempt(settle=10)


# -- a create without a certain answer ------------------------------------------------------------


def test_a_create_call_that_raises_after_making_a_machine_reuses_that_machine_when_retried(attempt):
    attempt.script.create().fail_after_effect(RuntimeError("connection reset"))
    assert attempt.asks(CREATE, CREATE, CREATE, ADOPT_LEASE) == [AMBIGUOUS, FOUND, FOUND, FOUND]
    reason = "provider memory, create_lease: RuntimeError: connection reset"
    assert attempt.errors == [EffectError(reason, AMBIGUOUS)]
    assert attempt.story == ["create_lease", "find_lease"]


def test_a_create_call_with_an_unknown_outcome_is_repeated_after_a_lookup_finds_no_machine(attempt):
    attempt.script.create().fail(RuntimeError("no route"))
    assert attempt.asks(CREATE, CREATE, CREATE) == [AMBIGUOUS, ABSENT, FOUND]
    assert attempt.story == ["create_lease", "find_lease", "create_lease"]


def test_a_machine_that_appears_late_in_listings_is_not_created_twice():
    attempt = Attempt(settle=3, read_lag=3)
    attempt.script.create().lose_reply()
    assert attempt.asks(CREATE, *(CREATE, 0.02) * 50) == [AMBIGUOUS, *[UNSEEN] * 50]
    assert attempt.asks(2, CREATE) == [FOUND]
    assert (attempt.world.creations(), attempt.world.doubles) == (1, frozenset())


def test_the_wait_for_a_machine_to_appear_is_measured_from_the_end_of_the_failed_create_call(
    slow,
):
    def late(_call, _effect):
        slow.wait(30)
        raise TimeoutError

    slow.script.create().play(late)
    answers = slow.asks(CREATE, 5, CREATE, 4.999, CREATE, 0.001, CREATE)
    assert answers == [AMBIGUOUS, UNSEEN, UNSEEN, ABSENT]


def test_a_lookup_begun_too_early_cannot_prove_that_a_machine_was_never_created(
    slow,
):
    slow.script.create().fail(RuntimeError())
    slow.script.find().play(lambda _call, _effect: slow.wait(60))
    assert slow.asks(CREATE, CREATE) == [AMBIGUOUS, UNSEEN]


def test_after_a_provider_refuses_to_create_a_machine_the_retry_does_not_first_check_if_it_exists(
    attempt,
):
    refused = ProviderError("quota", retry_after=timedelta(seconds=9))
    attempt.script.create().fail(refused)
    assert attempt.asks(CREATE, CREATE) == [DEFINITE, FOUND]
    assert attempt.errors == [refused.error]
    assert attempt.story == ["create_lease", "create_lease"]


def test_a_machine_is_given_time_to_appear_even_after_a_fatal_creation_error(
    slow,
):
    slow.script.create().end_attempt()
    assert slow.asks(CREATE, ADOPT_LEASE, 10, ADOPT_LEASE) == [ENDING, UNSEEN, ABSENT]
    assert slow.world.creations() == 0


def test_looking_up_a_machine_that_was_never_requested_reports_it_as_absent_and_creates_nothing(
    slow,
):
    assert slow.asks(ADOPT_LEASE, ADOPT_SESSION) == [ABSENT, NO_SESSION]
    assert slow.story == ["find_lease", "find_bootstrap"]


# -- a start without a certain answer -------------------------------------------------------------


def test_retrying_a_node_startup_after_a_lost_reply_finds_it_running_and_does_not_start_it_again(
    attempt,
):
    attempt.script.start().lose_reply()
    answers = attempt.asks(CREATE, START, START, START)
    assert answers == [FOUND, AMBIGUOUS, STARTED, STARTED]
    assert attempt.story == ["create_lease", "start_bootstrap", "find_bootstrap"]


def test_a_provider_reply_about_a_different_attempt_to_start_the_node_is_rejected(
    attempt,
):
    others = (2 << 20) + 1
    attempt.script.start().lose_reply()
    attempt.script.find_session().answer(others)
    assert attempt.asks(CREATE, START, START, START) == [FOUND, AMBIGUOUS, AMBIGUOUS, STARTED]
    assert attempt.errors[-1].reason == (
        f"the provider found session {others}, which is of attempt 2, "
        "not of run 7, node g-0, attempt 1"
    )


def test_retrying_a_start_request_reports_if_the_nodes_startup_has_already_ended(
    attempt,
):
    attempt.script.start().close_early()
    attempt.script.start().lose_reply()
    attempt.asks(CREATE, START)
    attempt.observed.clear()
    assert attempt.asks(START) == [STARTED]
    assert attempt.news == [BootstrapClosed(FIRST)]


def test_retrying_a_failed_node_startup_uses_a_new_session_id(attempt):
    attempt.script.start().fail(RuntimeError())
    answers = attempt.asks(CREATE, START, START, START)
    assert answers == [FOUND, AMBIGUOUS, NO_SESSION, BootstrapStarted(SECOND)]


@pytest.mark.parametrize(
    ("make", "fail", "adopt", "unseen", "absent"),
    [
        (CREATE, "create", ADOPT_LEASE, UNSEEN, ABSENT),
        (START, "start", ADOPT_SESSION, UNSEEN_SESSION, NO_SESSION),
    ],
    ids=["lease", "session"],
)
@pytest.mark.parametrize("error", [RuntimeError("reset"), SystemExit("killed")], ids=repr)
def test_after_a_create_or_start_call_crashes_a_not_found_answer_is_trusted_only_after_a_delay(
    slow, make, fail, adopt, unseen, absent, error
):
    if make is START:
        slow.asks(CREATE, 60)
    getattr(slow.script, fail)().fail(error)
    assert slow.asks(make, 9.9, adopt, 0.1, adopt)[1:] == [unseen, absent]


def test_the_outcome_of_a_provider_call_with_a_lost_reply_stays_unknown_while_lookups_fail(
    attempt,
):
    attempt.script.create().lose_reply()
    attempt.script.find().fail(RuntimeError("throttled"), times=2)
    assert attempt.asks(CREATE, CREATE, ADOPT_LEASE) == [AMBIGUOUS, AMBIGUOUS, DEFINITE]
    attempt.script.start().lose_reply()
    attempt.script.find_session().refuse("throttled", times=2)
    answers = attempt.asks(CREATE, START, START, ADOPT_SESSION, START)
    assert answers == [FOUND, AMBIGUOUS, AMBIGUOUS, DEFINITE, STARTED]


def test_an_error_while_looking_up_a_machine_is_not_fatal_even_if_the_provider_marks_it_fatal(
    attempt,
):
    attempt.script.create().fail(RuntimeError())
    attempt.script.find().end_attempt(times=2)
    assert attempt.asks(CREATE, CREATE, ADOPT_LEASE) == [AMBIGUOUS, DEFINITE, DEFINITE]


def test_a_just_created_machine_missing_from_lookups_counts_as_not_yet_visible_rather_than_gone():
    attempt = Attempt(settle=3, read_lag=3)
    seen = EndpointLookup(FOUND.endpoint)
    assert attempt.asks(CREATE, LOOK_UP, 3, LOOK_UP, CREATE) == [FOUND, UNSEEN, seen, FOUND]
    attempt.provider.remove(IDENTITY)
    assert attempt.asks(LOOK_UP) == [ABSENT]


def test_a_machine_found_while_looking_up_its_address_is_not_created_again(slow):
    assert slow.asks(LOOK_UP, 10, LOOK_UP) == [UNSEEN, ABSENT]
    attempt = Attempt()
    attempt.script.lookup().not_yet()
    assert attempt.asks(LOOK_UP, CREATE) == [EndpointLookup(), LeaseCreated(FACTS)]
    assert attempt.story == ["lookup_endpoint"]


def test_a_provider_can_mark_a_failed_address_lookup_as_fatal_but_not_a_failed_destroy_call(
    attempt,
):
    attempt.script.lookup().end_attempt()
    attempt.script.lookup().fail(ProviderError("throttled", AMBIGUOUS))
    attempt.script.lookup().answer(UNSEEN)
    attempt.script.destroy().end_attempt()
    answers = attempt.asks(CREATE, LOOK_UP, LOOK_UP, LOOK_UP, DESTROY)
    assert answers[1:] == [ENDING, DEFINITE, UNSEEN, DEFINITE]


# -- commands that succeed once -------------------------------------------------------------------


def test_repeating_a_successful_operation_such_as_a_destroy_does_not_call_the_provider_again(
    attempt,
):
    steps = CREATE, START, HAND_OVER, CANCEL, HAND_OVER, CANCEL, DESTROY, DESTROY
    done = BootstrapConvergenceAccepted(), CANCELLED
    assert attempt.asks(*steps) == [FOUND, STARTED, *done, *done, DESTROYED, DESTROYED]
    ends = ["accept_convergence", "cancel_bootstrap", "destroy_lease"]
    assert attempt.story == ["create_lease", "start_bootstrap", *ends]


def test_each_executor_command_calls_the_matching_provider_method_and_returns_its_outcome(attempt):
    other = CancelBootstrap(SECOND)
    answers = attempt.asks(CREATE, LOOK_UP, START, HAND_OVER, CANCEL, other, DESTROY)
    handed_over, endpoint = BootstrapConvergenceAccepted(), EndpointLookup(FOUND.endpoint)
    assert answers == [FOUND, endpoint, STARTED, handed_over, CANCELLED, CANCELLED, DESTROYED]
    assert [(call.kind, call.argument) for call in attempt.world.calls()] == [
        (CallKind.CREATE_LEASE, CREATE.spec),
        (CallKind.LOOKUP_ENDPOINT, FACTS),
        (CallKind.START_BOOTSTRAP, START.session),
        (CallKind.ACCEPT_CONVERGENCE, (FIRST, "s")),
        (CallKind.CANCEL_BOOTSTRAP, FIRST),
        (CallKind.CANCEL_BOOTSTRAP, SECOND),
        (CallKind.DESTROY_LEASE, DESTROY.handle),
    ]


def test_cancelling_a_nonexistent_startup_and_destroying_a_nonexistent_machine_both_succeed(
    attempt,
):
    assert attempt.asks(CANCEL, DESTROY, CREATE) == [CANCELLED, DESTROYED, FOUND]
    attempt.provider.remove(IDENTITY)
    assert attempt.asks(DESTROY) == [DESTROYED]


def test_creating_and_destroying_a_machine_twice_sends_all_four_calls_to_the_provider(attempt):
    attempt.asks(CREATE, DESTROY, CREATE, DESTROY)
    assert attempt.story == ["create_lease", "destroy_lease"] * 2


def test_cancel_and_destroy_calls_reach_the_provider_until_the_machine_is_confirmed_gone(
    attempt,
):
    attempt.script.destroy().unfinished()
    answers = attempt.asks(CREATE, START, DESTROY, CANCEL, DESTROY)
    assert answers[2:] == [LeaseDestroyed(confirmed=False), CANCELLED, DESTROYED]
    assert attempt.story[-3:] == ["destroy_lease", "cancel_bootstrap", "destroy_lease"]


def test_repeating_a_destroy_call_reports_how_long_the_machines_deletion_has_been_pending(attempt):
    attempt.script.destroy().unfinished(times=2)
    answers = attempt.asks(CREATE, DESTROY, 30, DESTROY, 30, DESTROY)
    assert answers[1:] == [
        LeaseDestroyed(False),
        LeaseDestroyed(False, timedelta(seconds=30)),
        DESTROYED,
    ]


# -- a session ends with its lease ----------------------------------------------------------------


def test_startup_operations_for_a_destroyed_machine_do_not_call_the_provider(attempt):
    answers = attempt.asks(CREATE, START, DESTROY, ADOPT_SESSION, CANCEL, START)
    assert answers[2:] == [DESTROYED, NO_SESSION, CANCELLED, DEFINITE]
    assert attempt.story == ["create_lease", "start_bootstrap", "destroy_lease"]


@pytest.fixture
def deleted(slow):
    """A start has no certain answer, and then somebody deletes the machine."""
    slow.script.start().fail(RuntimeError("reset"))
    slow.asks(CREATE, 10, START)
    slow.provider.remove(IDENTITY)
    return slow


NO_HOST = RuntimeError("no such host")


@pytest.mark.parametrize("fails", [False, True])
def test_a_node_whose_machine_was_deleted_is_reported_as_not_started(deleted, fails):
    if fails:
        deleted.script.find_session().fail(NO_HOST)
    assert deleted.asks(ADOPT_SESSION) == [NO_SESSION]
    assert deleted.story[-2:] == ["find_bootstrap", "find_lease"]


def test_retrying_a_nodes_start_call_does_not_look_up_its_machine_again(deleted):
    deleted.script.find_session(skip=1).fail(NO_HOST)
    assert deleted.asks(START, START) == [UNSEEN_SESSION, AMBIGUOUS]
    assert deleted.story[-2:] == ["find_bootstrap", "find_bootstrap"]


def test_an_error_in_cancelling_a_nodes_startup_is_ignored_if_its_machine_no_longer_exists(deleted):
    deleted.script.cancel().fail(NO_HOST)
    assert deleted.asks(CANCEL) == [CANCELLED]
    assert deleted.story[-2:] == ["cancel_bootstrap", "find_lease"]


def test_cancelling_a_node_startup_fails_if_the_provider_raises_and_the_machine_still_exists(
    attempt,
):
    attempt.script.cancel().fail(RuntimeError("busy"))
    assert attempt.asks(CREATE, START, CANCEL) == [FOUND, STARTED, DEFINITE]


def test_a_machine_is_not_assumed_deleted_when_looking_it_up_raises_an_error(slow):
    slow.script.start().fail(RuntimeError("reset"))
    slow.script.find().fail(RuntimeError("throttled"), times=2)
    slow.script.find_session(skip=1).fail(NO_HOST)
    answers = slow.asks(CREATE, 10, START, ADOPT_SESSION, ADOPT_SESSION)
    assert answers == [FOUND, AMBIGUOUS, UNSEEN_SESSION, DEFINITE]


def test_checking_the_startup_of_a_node_with_no_known_machine_skips_the_machine_lookup(
    attempt, slow
):
    attempt.script.find_session().fail(NO_HOST)
    assert attempt.asks(ADOPT_SESSION) == [DEFINITE]
    assert attempt.story == ["find_bootstrap"]
    slow.script.start().fail(RuntimeError("reset"))
    answers = slow.asks(START, ADOPT_SESSION, 10, ADOPT_SESSION)
    assert answers == [AMBIGUOUS, UNSEEN_SESSION, NO_SESSION]


@pytest.mark.parametrize("answer", [LeaseCreated(FACTS, "10.0.0.1"), FACTS], ids=["part", "whole"])
def test_if_a_provider_returns_a_new_machine_in_the_wrong_format_the_error_still_gives_its_id(
    attempt, answer
):
    attempt.script.create().answer(answer)
    assert attempt.asks(CREATE) == [AMBIGUOUS]
    assert attempt.errors[0].reason.endswith(f"; it has lease_id {FACTS.lease_id}")


GARBAGE = (
    None,
    "a lease",
    LeaseCreated(LeaseFacts(MEMORY, None)),
    LeaseCreated(FACTS, "10.0.0.1"),
    LeaseCreated(...),
)


@pytest.mark.parametrize("garbage", GARBAGE, ids=str)
def test_retrying_a_create_call_that_returned_garbage_finds_the_machine_it_had_created(
    attempt, garbage
):
    attempt.script.create().answer(garbage, effect=True)
    assert attempt.asks(CREATE, CREATE) == [AMBIGUOUS, FOUND]


def test_a_lookup_cancel_or_destroy_call_that_returns_garbage_counts_as_failed_rather_than_unknown(
    attempt,
):
    for calls in (attempt.script.lookup, attempt.script.cancel, attempt.script.destroy):
        calls().answer("done")
    assert attempt.asks(CREATE, START, LOOK_UP, CANCEL, DESTROY)[2:] == [DEFINITE] * 3


def test_the_outcome_of_a_create_call_counts_as_unknown_if_it_raises_a_malformed_provider_error(
    attempt,
):
    hollow = ProviderError("x")
    hollow.error = "garbage"
    attempt.script.create().fail(hollow)
    assert attempt.asks(CREATE) == [AMBIGUOUS]


LATER = T0 + timedelta(seconds=5)
UNSURE = HeldResource().as_creating()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (HeldResource(), HeldResource()),
        (HeldResource("lease"), HeldResource("lease")),
        (UNSURE, HeldResource(unresolved=True, call_ended_at=LATER)),
        (UNSURE.as_interrupted(T0), HeldResource(unresolved=True, call_ended_at=T0)),
    ],
)
def test_a_provider_call_that_is_interrupted_twice_keeps_the_time_of_the_first_interruption(
    before, after
):
    assert before.as_interrupted(LATER) == after


def test_if_a_machines_creation_time_is_unknown_the_wait_for_it_to_appear_starts_at_the_first_lookup():
    settle = timedelta(seconds=10)
    second, conclusive = UNSURE.after_empty_lookup(T0, settle)
    assert not conclusive
    assert second.after_empty_lookup(T0 + settle, settle) == (HeldResource(), True)


def test_finding_a_machine_does_not_erase_the_time_its_creation_was_interrupted():
    found = UNSURE.as_interrupted(T0).as_found("lease")
    assert found == HeldResource("lease", call_ended_at=T0)
    with pytest.raises(AttributeError, match="immutable"):
        found.known = "another"

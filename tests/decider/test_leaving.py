"""The rule that says what happens if the user leaves now."""

from datetime import timedelta

import pytest

from cluster_reconciler.decider.leaving import (
    NodeProgress,
    SafeToLeave,
    UnattendedBehaviour,
    UnattendedFate,
    UnattendedMachineFate,
    UnattendedOutlook,
    fates_of_rented_machines,
    must_stay_awake,
    on_machine,
    outlook_if_user_leaves,
    when_safe_to_leave,
)

HOUR = timedelta(hours=1)
TERMS = {
    "on demand": UnattendedBehaviour(True, None, UnattendedMachineFate.STOPS, has_outputs=True),
    "spot": UnattendedBehaviour(True, None, UnattendedMachineFate.VANISHES, has_outputs=True),
    "no timer": UnattendedBehaviour(True, None, UnattendedMachineFate.BILLS),
    "an hour": UnattendedBehaviour(True, HOUR),
    "local": UnattendedBehaviour(True, None, is_here=True),
    "service": UnattendedBehaviour(False, HOUR),
}


@pytest.mark.parametrize(
    ("terms", "progress", "outlook"),
    [
        (
            "on demand",
            NodeProgress.IN_LINE,
            UnattendedOutlook(UnattendedFate.WAITS, SafeToLeave.LATER),
        ),
        (
            "on demand",
            NodeProgress.STARTING,
            UnattendedOutlook(UnattendedFate.WAITS, SafeToLeave.SOON),
        ),
        (
            "on demand",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.FINISHES, SafeToLeave.NOW),
        ),
        (
            "on demand",
            NodeProgress.ENDED,
            UnattendedOutlook(UnattendedFate.FINISHES, SafeToLeave.NOW),
        ),
        (
            "on demand",
            NodeProgress.UNWANTED,
            UnattendedOutlook(UnattendedFate.KEEPS_MACHINE, SafeToLeave.SOON),
        ),
        (
            "spot",
            NodeProgress.STARTING,
            UnattendedOutlook(UnattendedFate.WAITS, SafeToLeave.AT_END),
        ),
        (
            "spot",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.FINISHES, SafeToLeave.AT_END, loses_outputs=True),
        ),
        (
            "spot",
            NodeProgress.ENDED,
            UnattendedOutlook(UnattendedFate.FINISHES, SafeToLeave.SOON, loses_outputs=True),
        ),
        (
            "no timer",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.FINISHES, SafeToLeave.AT_END),
        ),
        (
            "an hour",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.STOPPED, SafeToLeave.AT_END),
        ),
        (
            "local",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.STOPPED, SafeToLeave.AT_END),
        ),
        (
            "service",
            NodeProgress.BEGUN,
            UnattendedOutlook(UnattendedFate.STOPPED, SafeToLeave.NEVER),
        ),
    ],
)
def test_a_nodes_outlook_follows_from_its_terms_and_progress(terms, progress, outlook):
    assert outlook_if_user_leaves(TERMS[terms], progress) == outlook


def test_only_the_fates_of_rented_machines_decide_the_bill():
    pod = UnattendedBehaviour(True, None, UnattendedMachineFate.VANISHES)
    rented = UnattendedBehaviour(True, None, UnattendedMachineFate.STOPS, is_rented=True)

    assert fates_of_rented_machines([pod, rented]) == [UnattendedMachineFate.STOPS]


def test_a_run_is_safe_when_its_last_node_is_or_when_it_ends():
    outlooks = [
        outlook_if_user_leaves(TERMS[name], NodeProgress.BEGUN) for name in ("on demand", "service")
    ]

    assert when_safe_to_leave(outlooks, ends_with_jobs=False) is SafeToLeave.NEVER
    assert when_safe_to_leave(outlooks, ends_with_jobs=True) is SafeToLeave.AT_END
    assert when_safe_to_leave([], ends_with_jobs=True) is SafeToLeave.NOW


@pytest.mark.parametrize(
    ("has_open_jobs", "is_controller", "awake"),
    [
        (True, False, {*SafeToLeave} - {SafeToLeave.NOW}),
        (True, True, {*SafeToLeave}),
        (False, False, {SafeToLeave.SOON}),
    ],
)
def test_a_computer_stays_awake_only_while_jobs_need_it(has_open_jobs, is_controller, awake):
    for safe in SafeToLeave:
        must = must_stay_awake(safe, has_open_jobs=has_open_jobs, is_controller=is_controller)
        assert must == (safe in awake)


@pytest.mark.parametrize(
    ("may_end_sooner", "safe"), [(False, SafeToLeave.NOW), (True, SafeToLeave.AT_END)]
)
def test_a_machine_that_waits_with_its_result_can_be_left_unless_a_total_may_end_it(
    may_end_sooner, safe
):
    waits = UnattendedMachineFate.WAITS
    terms = UnattendedBehaviour(True, None, waits, has_outputs=True, may_end_sooner=may_end_sooner)

    outlook = outlook_if_user_leaves(terms, NodeProgress.BEGUN)

    assert outlook == UnattendedOutlook(UnattendedFate.FINISHES, safe, loses_outputs=may_end_sooner)


@pytest.mark.parametrize(
    ("new", "has_outputs", "can_stop", "rented"),
    [
        ("STOPS", True, True, "STOPS"),
        ("STOPS", True, False, "WAITS"),
        ("STOPS", False, False, "VANISHES"),
        ("WAITS", True, True, "STOPS"),
        ("BILLS", True, False, "BILLS"),
    ],
)
def test_a_rented_machine_keeps_the_timer_that_it_was_rented_with(
    new, has_outputs, can_stop, rented
):
    terms = UnattendedBehaviour(True, None, UnattendedMachineFate[new], has_outputs)

    assert on_machine(terms, can_stop=can_stop).machine_end is UnattendedMachineFate[rented]

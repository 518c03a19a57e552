"""The rule that says what happens if the user leaves now."""

from datetime import timedelta

import pytest

from cluster_reconciler.decider.leaving import (
    MachineEnd,
    NodeProgress,
    Outlook,
    Prospect,
    Safe,
    Terms,
    if_left,
    must_stay_awake,
    safe_from,
)

HOUR = timedelta(hours=1)
TERMS = {
    "on demand": Terms(True, None, MachineEnd.STOPS, has_outputs=True),
    "spot": Terms(True, None, MachineEnd.VANISHES, has_outputs=True),
    "no timer": Terms(True, None, MachineEnd.BILLS),
    "an hour": Terms(True, HOUR),
    "local": Terms(True, None, is_here=True),
    "service": Terms(False, HOUR),
}


@pytest.mark.parametrize(
    ("terms", "progress", "outlook"),
    [
        ("on demand", NodeProgress.IN_LINE, Outlook(Prospect.WAITS, Safe.LATER)),
        ("on demand", NodeProgress.STARTING, Outlook(Prospect.WAITS, Safe.SOON)),
        ("on demand", NodeProgress.BEGUN, Outlook(Prospect.FINISHES, Safe.NOW)),
        ("on demand", NodeProgress.ENDED, Outlook(Prospect.FINISHES, Safe.NOW)),
        ("on demand", NodeProgress.UNWANTED, Outlook(Prospect.KEEPS_MACHINE, Safe.SOON)),
        ("spot", NodeProgress.STARTING, Outlook(Prospect.WAITS, Safe.AT_END)),
        ("spot", NodeProgress.BEGUN, Outlook(Prospect.FINISHES, Safe.AT_END, loses_outputs=True)),
        ("spot", NodeProgress.ENDED, Outlook(Prospect.FINISHES, Safe.SOON, loses_outputs=True)),
        ("no timer", NodeProgress.BEGUN, Outlook(Prospect.FINISHES, Safe.AT_END)),
        ("an hour", NodeProgress.BEGUN, Outlook(Prospect.STOPPED, Safe.AT_END)),
        ("local", NodeProgress.BEGUN, Outlook(Prospect.STOPPED, Safe.AT_END)),
        ("service", NodeProgress.BEGUN, Outlook(Prospect.STOPPED, Safe.NEVER)),
    ],
)
def test_a_nodes_outlook_follows_from_its_terms_and_progress(terms, progress, outlook):
    assert if_left(TERMS[terms], progress) == outlook


def test_a_run_is_safe_when_its_last_node_is_or_when_it_ends():
    outlooks = [if_left(TERMS[name], NodeProgress.BEGUN) for name in ("on demand", "service")]

    assert safe_from(outlooks, ends_with_jobs=False) is Safe.NEVER
    assert safe_from(outlooks, ends_with_jobs=True) is Safe.AT_END
    assert safe_from([], ends_with_jobs=True) is Safe.NOW


@pytest.mark.parametrize(
    ("has_open_jobs", "is_controller", "awake"),
    [
        (True, False, {*Safe} - {Safe.NOW}),
        (True, True, {*Safe}),
        (False, False, {Safe.SOON}),
    ],
)
def test_a_computer_stays_awake_only_while_jobs_need_it(has_open_jobs, is_controller, awake):
    for safe in Safe:
        must = must_stay_awake(safe, has_open_jobs=has_open_jobs, is_controller=is_controller)
        assert must == (safe in awake)

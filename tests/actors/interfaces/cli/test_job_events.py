"""A terminal omits the repeats of a job's error, and nothing that is news."""

from datetime import timedelta

from cluster_reconciler.actors.interfaces.cli.job_events import (
    REPEAT_ERROR_AFTER,
    JobEventCondenser,
)
from cluster_reconciler.actors.runs.control.api.reports import RunEvent
from tests.kits.cli.live_words import T0

TYPO = "exited with code 1: NameError: name 'rate' is not defined"
FULL = "exited with code 1: No space left on device"
FAILED = "failed, and is not tried again: "


def shown(*events, gap=timedelta(seconds=1)):
    jobs = JobEventCondenser(lambda group: group == "t")
    return [
        jobs.condense(RunEvent(T0 + number * gap, kind, node, 1, text), kind, text)
        for number, (node, kind, text) in enumerate(events)
    ]


def test_retries_on_any_host_are_omitted_and_the_last_failure_gets_a_line():
    first = f"{TYPO} (on gpu-a) (restart 1 in 2 s)"

    lines = shown(
        ("t-0", "failed", first),
        ("t-0", "ready", "running (restart 1)"),
        ("t-1", "failed", f"{TYPO} (on gpu-b)"),
        ("t-1", "given_up", f"{FAILED}{TYPO} (on gpu-b)"),
    )

    assert lines == [first, None, None, f"{FAILED}see above"]


def test_an_error_is_printed_once_if_the_first_event_is_a_last_failure():
    events = ("t-0", "given_up", FAILED + TYPO), ("t-1", "failed", TYPO)

    assert shown(*events) == [FAILED + TYPO, None]


def test_a_failed_job_never_refers_to_another_error():
    events = ("t-0", "failed", TYPO), ("t-1", "failed", FULL), ("t-0", "given_up", FAILED + TYPO)

    assert shown(*events) == [TYPO, FULL, FAILED + TYPO]


def test_an_error_that_returns_much_later_is_printed_again():
    assert shown(*[("t-0", "failed", TYPO)] * 2, gap=REPEAT_ERROR_AFTER) == [TYPO] * 2


def test_each_crash_of_a_service_and_each_lost_machine_is_printed():
    events = [("web-0", "failed", TYPO), ("t-0", "failed", "failed: its machine is gone")] * 2

    assert shown(*events) == [text for *_, text in events]


def test_another_http_status_is_printed_and_another_step_is_not():
    errors = [
        f"exited with code 1: HTTP Error {status} at step {step}"
        for status, step in ((403, 1), (503, 1), (503, 20))
    ]

    assert shown(*[("t-0", "failed", error) for error in errors]) == [*errors[:2], None]

"""The rows of the table of troubles in which the user is away for a night.

Every kind has these rows.  They need a site that was made with `for_a_night`.
"""

import os
import signal
from contextlib import contextmanager, suppress
from functools import partial

from tests.kits.troubles.table import as_parameters, expect, start_and_hold
from tests.kits.waiting import until

NIGHT_STEPS_S = 60, 120, 240, 600, 3600, 8 * 3600
"""Each timeout on a machine begins only when the one before it has passed, so a night has steps."""
AT_MOST_ONE = {0, 1}
"""Some kinds count the machines that the latest `up` has reported."""


@contextmanager
def sleep(site):
    """`up` and its connections freeze, and later continue."""
    os.killpg(site.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(site.process.pid, signal.SIGCONT)


@contextmanager
def closed_terminal(site):
    """A shell passes the hangup on to the process group of `up`.  The computer stays on."""
    os.killpg(site.process.pid, signal.SIGHUP)
    yield


@contextmanager
def kill(site):
    """`up` and its connections end without a word, as at a reboot.  The user then types `up`."""
    os.killpg(site.process.pid, signal.SIGKILL)
    site.process.wait()
    yield
    site.up()


def pass_night(site, absence):
    # A reconciler that goes on keeps in contact, so no timeout on a machine begins.
    if absence is not closed_terminal:
        for seconds in NIGHT_STEPS_S:
            site.pass_time(seconds)


def a_running_job_goes_on(site, absence):
    start_and_hold(site, "command")

    with absence(site):
        pass_night(site, absence)
        assert site.stage.is_job_running(), "the job was stopped"
    site.stage.release("command")

    expect(site, succeeds=True, runs=[1], machines=AT_MOST_ONE)


def a_finished_job_keeps_its_result(site, absence):
    start_and_hold(site, "command")

    with absence(site):
        site.stage.release("command")
        until(lambda: not site.stage.is_job_running(), "the job ends")
        pass_night(site, absence)

    expect(site, succeeds=True, runs=[1], machines=AT_MOST_ONE)


def nights(*in_full_ci):
    """Return the rows as parameters.  All but those named are marked as proofs."""
    rows = {
        f"{state}-{absence.__name__}": partial(row, absence=absence)
        for state, row in (
            ("finished", a_finished_job_keeps_its_result),
            ("running", a_running_job_goes_on),
        )
        for absence in (kill, sleep, closed_terminal)
    }
    return as_parameters(rows, in_full_ci)

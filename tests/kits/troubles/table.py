"""The rows of the table of troubles.  Its columns are the subclasses of `Site`.

`absence.py` has the rows in which the user is away.

Each row needs one *lever* of a site.  A site without that lever has an `Impossible` in its place.

    outage()              a context in which the user's computer reaches nothing of the site
    take()                a context at whose start the job's machine is taken from outside
    take_for_good()       takes the job's machine together with its disk; returns the cause
    take_while_booting(count, start)
                          calls `start`, and takes that many machines before their first login
    take_spot_while_booting(count, start)
                          the same, if the machines are rented
    stop()                a context in which the job's machine is off, but keeps its disk;
                          yields the cause
    move()                gives the job's machine another address, and ends the old one
    add_spare_machine()   makes sure that the job can leave its machine for another
    break_first_host()    makes the host unusable that the job gets first; returns the cause
    break_all_machines()  lets no machine start; returns the cause
    break_machines_for_a_while()
                          a context in which each machine ends at its start; yields the cause
    ask_for_browser()     makes each login wait for a browser

A cause is a regular expression.
"""

import re
from functools import partial

import pytest

from tests.kits.troubles.site import Impossible
from tests.kits.troubles.stage import URL

TROUBLES = {}
"""The test of each trouble, with the name of the lever that it needs."""
NO_ANSWER = "not answer|no answer|cannot be listed"


def needs(lever):
    def add(trouble):
        TROUBLES[trouble] = lever
        return trouble

    return add


def possible_on(column):
    levers = {trouble: getattr(column, lever) for trouble, lever in TROUBLES.items()}
    return [trouble for trouble, lever in levers.items() if not isinstance(lever, Impossible)]


def cells(column, *in_full_ci):
    """Return the column's troubles as parameters.  All but those named are marked as proofs."""
    return as_parameters({one.__name__: one for one in possible_on(column)}, in_full_ci)


def as_parameters(troubles, in_full_ci):
    first = [pytest.param(troubles.pop(name), id=name) for name in in_full_ci]
    rest = (pytest.param(one, id=name, marks=pytest.mark.proof) for name, one in troubles.items())
    return [*first, *rest]


def expect(site, *, succeeds, runs, machines, cause=None, takes_s=0):
    """Wait until `up` ends, and compare.  `runs` has the number of the try of each of the command's
    runs, so it also shows which tries were used.  `machines` has the acceptable counts.
    """
    site.until(site.has_ended, "`up` ends", takes_s)
    found = site.process.returncode == 0, site.has_result(), site.stage.runs()
    wanted = succeeds, succeeds, [f"try {number}" for number in runs]
    assert found == wanted, f"success, result and runs are {found}, not {wanted}"
    assert site.machines() in machines, f"{site.machines()} machines, not one of {machines}"
    assert not cause or re.search(cause, site.said()), f"the user is not told: {cause}"


def start_and_hold(site, point, **group):
    site.stage.offer_ticket(point)
    site.up(**group)
    site.until_held(point)


@needs("outage")
def an_outage_during_the_upload_uses_no_try(site):
    start_and_hold(site, "upload", retries=0)

    with site.outage():
        site.stage.release("upload")
        if site.starts_jobs_alone:
            site.until(lambda: site.failures() or "may still run" in site.said(), "it is noticed")
        else:
            site.until_failures(1)

    expect(site, succeeds=True, runs=[1], machines={1, 2}, cause=NO_ANSWER)


@needs("take")
def two_machines_taken_during_the_upload_use_no_try(site):
    start_and_hold(site, "upload", retries=1)

    site.stage.offer_ticket("upload")
    with site.take():
        site.until_failures(1)
    site.until_held("upload")
    with site.take():
        site.until_failures(2)

    expect(site, succeeds=True, runs=[1], machines={3}, cause=site.taken_cause)


@needs("take_while_booting")
def three_machines_taken_while_they_boot_do_not_fail_the_job(site):
    site.take_while_booting(3, lambda: site.up(retries=10))

    expect(site, succeeds=True, runs=[1], machines={4}, cause=site.taken_cause)


@needs("take_spot_while_booting")
def a_job_whose_spot_machines_are_always_taken_rents_six_and_fails(site):
    site.take_spot_while_booting(6, site.up)

    expect(site, succeeds=False, runs=[], machines={6}, cause=site.taken_cause)


@needs("take")
def a_job_without_retries_does_not_run_again_after_its_machine_is_taken(site):
    start_and_hold(site, "command", retries=0, fetch_timeout="3s")

    # An SSH host that is off may just be cut off, so the loss shows only when the host returns.
    with site.take():
        site.until(lambda: re.search(site.taken_cause, site.said()), "the trouble is reported")

    expect(site, succeeds=False, runs=[1], machines={1}, cause=site.taken_cause)


@needs("take_for_good")
def a_job_runs_again_if_its_machine_is_taken_during_the_fetch(site):
    start_and_hold(site, "fetch", retries=3)

    cause = site.take_for_good()

    expect(site, succeeds=True, runs=[1, 2], machines={2}, cause=cause)


@needs("stop")
def a_result_is_fetched_from_a_machine_that_stops_and_returns(site):
    # A spot machine that has stopped is not started again.
    site.group.pop("spot", None)
    # Hold the command until the first login, or a job that starts by itself could end before it.
    site.stage.offer_ticket("fetch")
    start_and_hold(site, "command", retries=3)
    site.until(lambda: " ready: " in site.said(), "the reconciler sees the job run")
    site.stage.release("command")
    site.until_held("fetch")

    with site.stop() as cause:
        site.stage.release("fetch")
        site.until(lambda: re.search(cause, site.said()), "the stop is reported")

    expect(site, succeeds=True, runs=[1], machines={1}, cause=cause)


@needs("move")
def a_result_is_fetched_from_the_new_address_of_its_machine(site):
    site.provider["lost_after"] = "30s"
    start_and_hold(site, "command", retries=3)

    site.move()
    site.stage.release("command")

    expect(site, succeeds=True, runs=[1], machines={1})


@needs("add_spare_machine")
def a_job_whose_agent_dies_after_each_greeting_is_awaited_until_its_restart(site):
    site.add_spare_machine()
    start_and_hold(site, "command", retries=1)

    site.stage.offer_ticket("death")
    for shown in site.death_cause, "may still run":
        site.until(partial(site.shows, shown), f"the status shows: {shown}")
    deaths, warnings = site.stage.deaths(), site.said().count("may still run")
    site.until(lambda: site.stage.deaths() >= deaths + 2, "the machine is dialled twice more")
    assert site.stage.runs() == ["try 1"]
    assert site.said().count("may still run") <= max(1, warnings), "the warning is repeated"
    site.leave_silent_machine()

    # If a short connection is enough to restart the job, it keeps its machine and its try.
    site.until(site.has_ended, "`up` ends", takes_s=60)
    second_try = 2 if "try 2" in site.stage.runs() else 1
    expect(site, succeeds=True, runs=[1, second_try], machines={1, 2})


@needs("add_spare_machine")
def with_an_unattended_time_a_machine_whose_agent_dies_after_each_greeting_is_left(site):
    # 40 s outlasts the gap between two short connections, so the keeper never stops the job itself.
    site.stop_jobs_without_reconciler(after_s=40)
    site.add_spare_machine()
    start_and_hold(site, "command", retries=1)

    site.stage.offer_ticket("death")

    expect(site, succeeds=True, runs=[1, 2], machines={2}, cause=site.death_cause, takes_s=120)


@needs("break_first_host")
def a_bad_host_is_left_for_a_healthy_one_without_using_a_try(site):
    cause = site.break_first_host()

    site.up(retries=0)

    expect(site, succeeds=True, runs=[1], machines={2, 3}, cause=cause)


@needs("break_all_machines")
def up_ends_with_the_cause_if_no_machine_can_start(site):
    # A spot machine that ends while it boots counts as taken back, whatever the cause.
    site.group.pop("spot", None)
    cause = site.break_all_machines()

    site.up(retries=10)

    expect(site, succeeds=False, runs=[], machines={0, 1, 2, 3}, cause=cause)


@needs("break_machines_for_a_while")
def free_machines_that_keep_ending_cause_a_warning_and_the_job_runs_once_they_work(site):
    with site.break_machines_for_a_while() as cause:
        site.up(retries=0)
        site.until_failures(5)
        site.until(lambda: re.search(cause, site.warnings()), "a warning names the cause")

    # One more machine may be failing just now.
    lost = site.failures()
    expect(site, succeeds=True, runs=[1], machines={lost + 1, lost + 2}, cause=cause)


@needs("ask_for_browser")
def a_login_that_waits_for_a_browser_is_quoted(site):
    site.ask_for_browser()

    site.up(retries=0)

    site.until(lambda: URL in site.said(), "the prompt is quoted")
    assert not site.stage.runs() and site.machines() <= 1

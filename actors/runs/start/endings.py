"""Carries out the steps of `table.py` that end the last run or show its results."""

import os
import signal
import time
from contextlib import suppress
from datetime import timedelta

from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.jobs import is_budget_spent
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.connection import ANSWER_TIMEOUT_S, Connection
from cluster_reconciler.actors.runs.control.client.reader import mark_stale_from_records
from cluster_reconciler.actors.runs.control.client.selection import resume_advice
from cluster_reconciler.actors.runs.control.client.teardown import (
    complete_teardown,
    down,
    failed_shutdown_advice,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, NotReady, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource, saved_status_source
from cluster_reconciler.actors.runs.resume.advice import fresh_run_warnings, resume_plan_messages
from cluster_reconciler.actors.runs.start.last_run import LastRun
from cluster_reconciler.actors.runs.start.loop import Actions
from cluster_reconciler.actors.runs.start.table import PreviousRunCondition, StartStep
from cluster_reconciler.actors.system.text import printable

RETRY_TIMEOUT_S = 10.0
"""The seconds that `up` waits while the previous run's reconciler keeps failing to remove machines.
After this time, `up` replaces that reconciler.
"""
FINISH_FIRST_MESSAGE = "the last run has not finished shutting down; completing its shutdown first"


def mark_results_seen(results: RunStatus) -> None:
    """Record that the user has seen the `results` of an ended run, so that the next `up` does not
    show them again.
    """
    for past in ended_runs():
        if run_id_from_folder(past) == results.run.id:
            past.mark_results_seen()


def end_idle_run(last: LastRun, why: str = "this start has a reconciler of its own") -> None:
    """End a run whose jobs have ended, but whose machines are still up.  `why` is for the user.

    Raises ControlError if that fails, for example because someone has just restarted the jobs.
    """
    run = Connection(last.folder, None)
    if run.folder.pid() is not None:
        try:
            run.ask(protocol.Down(only_idle=True), protocol.Done)
        except RequestRefused:
            if not run.has_ended():
                raise
    last.request.inform(printable(f"the last run ends first, with its idle machines: {why}"))
    mark_results_seen(
        saved_status_source(run.current_files()).last_status()
        if run.has_ended()
        else complete_teardown(run)
    )


def _complete_shutdown(last: LastRun) -> RunStatus:
    """Shut the previous run down, skipping unreachable hosts, and return its final status."""
    last.request.inform(FINISH_FIRST_MESSAGE)
    last.folder.mark_ending()
    with last.folder.skip_unreachable_hosts():
        return complete_teardown(Connection(last.folder, None), last.request.timeout)


def _shut_down_last_run(last: LastRun) -> None:
    """Shut the previous run down, and discard its final status so that a new run starts."""
    _complete_shutdown(last)


def _announce_earlier_results(last: LastRun, results: RunStatus | None) -> RunStatus:
    """Tell the user that no job will run, and return the previous run's results for display."""
    assert results is not None, "this start rule requires saved results"
    if not is_budget_spent(results):
        last.request.inform(
            "the run's jobs had ended, so nothing runs now; the next `up` runs them again"
        )
    return mark_stale_from_records(Connection(last.folder, None).current_files(), results).status


def _show_recorded_results(last: LastRun) -> RunStatus:
    request = last.request
    assert last.results_if_no_job_left is not None, (
        "this start rule requires that all jobs are done"
    )
    for line in resume_plan_messages(
        last.results_if_no_job_left.progress, request.mode, request.wording
    ):
        request.inform(printable(line))
    return last.results_if_no_job_left.results


def _warn_of_repeated_jobs(last: LastRun) -> None:
    """Warn the user if the new run will repeat jobs that resuming would have skipped."""
    request = last.request
    past = last.archived_folder
    results = StoredSource(past).results() if past else None
    if past and results and (way := resume_advice(past, background=results.run.background)):
        request.inform(printable(f"warning: this start runs all jobs again; {way}"))
    for warning in fresh_run_warnings(last.loaded, request.wording):
        request.inform(printable(warning))


def _finish_down(last: LastRun) -> None:
    """Complete the run's `down`, without waiting for unreachable hosts.

    Raises NotReady after the timeout.  Raises ControlError if the run has used up its budget and
    its machines cannot be removed.
    """
    folder = last.folder
    inform = last.request.inform
    timeout = last.request.timeout
    was_spent = PreviousRunCondition.SPENT in last
    folder.mark_ending()
    inform("an earlier `down` of this run is incomplete; finishing it before starting a new run")
    folder.mark_results_seen()
    retry_timeout = timedelta(seconds=RETRY_TIMEOUT_S) if _retrying_reconciler_pid(folder) else None
    limit = min((span for span in (retry_timeout, timeout) if span is not None), default=None)
    run = Connection(folder, None)
    began = time.monotonic()
    with folder.skip_unreachable_hosts():
        # If the old reconciler is stuck retrying, do not let `down` start a replacement.  The new
        # run will take over instead, and its shape file might contain a fix for the failure.
        report = down(run, limit, abandon_outputs=False, replaces=retry_timeout is None)
    for text in report.unchecked:
        inform(printable(f"not checked: {text}"))
    if run.has_ended():
        return
    if was_spent:
        raise ControlError(f"{report.error}\n{failed_shutdown_advice(folder)}")
    if pid := _retrying_reconciler_pid(folder):
        _stop_retrying_reconciler(folder, pid)
    elif timeout is not None and time.monotonic() >= began + timeout.total_seconds():
        late = "timed out waiting for the earlier `down` to finish, so nothing was started"
        raise NotReady(late, StoredSource(folder).last_status())
    if folder.pid() is None:
        # The shutdown has failed, so cancel it and let the new run take over the remaining
        # machines.  The new run might reach them, if the user has corrected the shape file.
        inform(printable(f"{report.error}; this start takes over what is left"))
        (folder.path / "down").unlink(missing_ok=True)


def _retrying_reconciler_pid(folder: RunFolder) -> int | None:
    """Return the reconciler's pid if it is retrying to remove machines after a failed shutdown, or
    else None.
    """
    record = folder.record()
    return folder.pid() if record and record.keeps_trying else None


def _stop_retrying_reconciler(folder: RunFolder, pid: int) -> None:
    """Send SIGTERM to a reconciler that still tries to remove machines, and wait for its exit.

    The wait ends after `ANSWER_TIMEOUT_S` seconds at the latest.
    """
    # Refuse if the reconciler runs on another host.  Killing its pid here would hit an unrelated
    # process.
    if host := folder.remote_reconciler_host():
        raise RequestRefused(
            "the run's previous reconciler is still trying to remove machines, and can only be "
            f"stopped from {host}; log in to {host}, and repeat the command"
        )
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while folder.pid() == pid and time.monotonic() < deadline:
        time.sleep(0.05)


ENDINGS: Actions[RunStatus] = {
    StartStep.END_IDLE: end_idle_run,
    StartStep.FINISH: _shut_down_last_run,
    StartStep.FINISH_AND_SHOW: lambda last: _announce_earlier_results(
        last, _complete_shutdown(last)
    ),
    StartStep.SHOW_UNREPORTED: lambda last: _announce_earlier_results(
        last, last.unreported_results
    ),
    StartStep.SHOW_RECORDS: _show_recorded_results,
    StartStep.FINISH_DOWN: _finish_down,
    StartStep.WARN: _warn_of_repeated_jobs,
}
"""The steps that all starts of a shape file share.  Whoever gets results from one of them must show
those, and call `mark_results_seen`.
"""

"""Takes the steps of the table that end the last run, or show its results."""

import os
import signal
import time
from contextlib import suppress
from datetime import timedelta

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.jobs import is_spent
from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.client.connection import ANSWER_S, Connection
from cluster_reconciler.actors.control.client.reader import judged_by_records
from cluster_reconciler.actors.control.client.selection import way_to_continue
from cluster_reconciler.actors.control.client.teardown import complete_teardown, down, way_out
from cluster_reconciler.actors.control.errors import ControlError, NotReady, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.stored import StoredSource, saved_source
from cluster_reconciler.actors.resume.advice import plain_start_warnings, summary_lines
from cluster_reconciler.actors.start.last_run import LastRun
from cluster_reconciler.actors.start.loop import Actions
from cluster_reconciler.actors.start.table import Fact, StartStep
from cluster_reconciler.actors.system.text import printable

RETRY_TIMEOUT_S = 10.0
"""The seconds that `up` waits while the previous run's reconciler keeps failing to remove machines.
After this time, `up` replaces that reconciler.
"""
FINISHED_FIRST = "the last run has not come to its end yet; that is completed first"


def mark_reported(results: RunStatus) -> None:
    """Record that the user has seen the `results` of an ended run, so that the next `up` does not
    show them again.
    """
    for past in ended_runs():
        if id_of(past) == results.run.id:
            past.mark_reported()


def end_idle(last: LastRun, why: str = "this start has a reconciler of its own") -> None:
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
    mark_reported(
        saved_source(run.readable()).last_status() if run.has_ended() else complete_teardown(run)
    )


def _completed(last: LastRun) -> RunStatus:
    last.request.inform(FINISHED_FIRST)
    last.folder.mark_ending()
    with last.folder.hurried():
        return complete_teardown(Connection(last.folder, None), last.request.timeout)


def _finish(last: LastRun) -> None:
    _completed(last)


def _shown(last: LastRun, results: RunStatus | None) -> RunStatus:
    assert results is not None, "the row requires them"
    if not is_spent(results):
        last.request.inform(
            "its jobs had ended, so nothing runs now; the next start runs them anew"
        )
    return judged_by_records(Connection(last.folder, None).readable(), results).status


def _show_records(last: LastRun) -> RunStatus:
    request = last.request
    assert last.all_done is not None, "the row requires it"
    for line in summary_lines(last.all_done.progress, request.mode, request.wording):
        request.inform(printable(line))
    return last.all_done.results


def _warn(last: LastRun) -> None:
    request = last.request
    past = last.archived
    results = StoredSource(past).results() if past else None
    if past and results and (way := way_to_continue(past, background=results.run.background)):
        request.inform(printable(f"warning: this start runs all jobs anew; {way}"))
    for warning in plain_start_warnings(last.loaded, request.wording):
        request.inform(printable(warning))


def _finish_down(last: LastRun) -> None:
    """Complete the run's `down`, without waiting for unreachable hosts.

    Raises NotReady after the timeout.  Raises ControlError if the run has used up its budget and
    its machines cannot be removed.
    """
    folder = last.folder
    inform = last.request.inform
    timeout = last.request.timeout
    was_spent = Fact.SPENT in last
    folder.mark_ending()
    inform("`down` was begun for this run; it is finished first, then the run starts anew")
    folder.mark_reported()
    retry_timeout = timedelta(seconds=RETRY_TIMEOUT_S) if _retrying(folder) else None
    limit = min((span for span in (retry_timeout, timeout) if span is not None), default=None)
    run = Connection(folder, None)
    began = time.monotonic()
    with folder.hurried():
        # This start replaces a retrying reconciler itself, because its file may have the fix.
        report = down(run, limit, abandon_outputs=False, replaces=retry_timeout is None)
    for text in report.unchecked:
        inform(printable(f"not checked: {text}"))
    if run.has_ended():
        return
    if was_spent:
        raise ControlError(f"{report.error}\n{way_out(folder)}")
    if pid := _retrying(folder):
        _stop_retrying(folder, pid)
    elif timeout is not None and time.monotonic() >= began + timeout.total_seconds():
        late = "the time is up, and the earlier `down` has not ended, so nothing was started"
        raise NotReady(late, StoredSource(folder).last_status())
    if folder.pid() is None:
        # The file may have the correction that is needed to reach the machines.
        inform(printable(f"{report.error}; this start takes over what is left"))
        (folder.path / "down").unlink(missing_ok=True)


def _retrying(folder: RunFolder) -> int | None:
    """Return the reconciler's pid if it is retrying to remove machines after a failed shutdown, or
    else None.
    """
    record = folder.record()
    return folder.pid() if record and record.keeps_trying else None


def _stop_retrying(folder: RunFolder, pid: int) -> None:
    if host := folder.other_host():  # Here that pid is some other process.
        raise RequestRefused(
            f"the last reconciler still tries to remove machines, on {host}; "
            f"log in to {host}, and repeat the command"
        )
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + ANSWER_S
    while folder.pid() == pid and time.monotonic() < deadline:
        time.sleep(0.05)


ENDINGS: Actions[RunStatus] = {
    StartStep.END_IDLE: end_idle,
    StartStep.FINISH: _finish,
    StartStep.FINISH_AND_SHOW: lambda last: _shown(last, _completed(last)),
    StartStep.SHOW_UNREPORTED: lambda last: _shown(last, last.unreported),
    StartStep.SHOW_RECORDS: _show_records,
    StartStep.FINISH_DOWN: _finish_down,
    StartStep.WARN: _warn,
}
"""The steps that all starts of a shape file share.  Whoever gets results from one of them must show
those, and call `mark_reported`.
"""

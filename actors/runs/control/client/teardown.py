"""Carries out `down` from another process, with the run's reconciler or with a new one."""

import os
import time
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.segments import RotatedLogReader
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.reports import DownReport, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.client.connection import (
    ANSWER_TIMEOUT_S,
    POLL_S,
    Connection,
)
from cluster_reconciler.actors.runs.control.client.launch import ReconcilerLaunch
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    StoredSource,
    as_folder,
    saved_status_source,
)
from cluster_reconciler.executors.support.durations import checked_duration, format_duration
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import Step
lazy from cluster_reconciler.actors.runs.control.run_dir import passes
lazy from cluster_reconciler.actors.runs.control.run_dir.archiving import archive_run_folder
lazy from cluster_reconciler.actors.runs.control.run_dir.killed import machines_left

PROGRESS_EXTENSION_S = 60.0
"""The extra seconds that a run's shutdown is allowed each time it makes progress, by downloading
outputs or removing a machine.
"""
STARTS_MAX = 3
"""How many reconcilers one `down` starts before it gives up."""
_NO_RECORD = "the record of the run's shutdown could not be saved; `gc FILE` looks for machines"
_NO_PROVIDERS = "only the run's Python program can query its providers; `gc` looks for machines"


class _ReconcilerState(Enum):
    """Says what `down` finds when it looks for the run's reconciler."""

    # The reconciler has exited, and another `down` is starting its successor.
    HANDED_OVER = auto()
    ABSENT = auto()
    GONE_WITH_ITS_PROGRAM = auto()
    DOES_NOT_START = auto()
    NOT_ASKED = auto()
    ENDING = auto()
    FAILED = auto()


class _TeardownProgress(Struct, frozen=True):
    """Tracks how far `down` has got with starting a reconciler and asking it to end the run."""

    starts_next: bool
    """Whether it has told the old reconciler to exit, and has not met a new one yet."""
    has_failed_before: bool
    """Whether the run's record already listed leftover machines before this `down` began."""
    starts: int = 0
    start_error: str | None = None
    asked_pid: int | None = None


def down(
    run: Connection,
    timeout: timedelta | float | None,
    *,
    abandon_outputs: bool,
    replaces: bool = True,
) -> DownReport:
    """Shut the run down, and wait until its machines are removed.  This implements `Run.down`.

    A reconciler that keeps failing to remove machines may lack credentials that this process has.
    If `replaces` is true, such a reconciler is restarted with this process's environment variables.
    """
    folder = run.folder
    record = run.folder.record()
    news = run.reader_for_new_events()
    default = (record.drain_seconds if record else 0) + ANSWER_TIMEOUT_S
    limit = checked_duration("timeout", default if timeout is None else timeout)
    if run.has_ended():
        return _down_report_from_archive(run, as_folder(run.current_files()))
    if why := folder.newer_format_error():
        raise RequestRefused(why)
    if record and not record.file and folder.pid() is None and not abandon_outputs:
        _refuse_if_outputs_unfetched(run)
    was_ending = folder.is_ending()
    folder.mark_ending()
    request = protocol.Down(abandon_outputs)
    is_next = False
    if replaces and folder.pid() is not None:
        is_next = not _ask_to_end(run, replace(request, replaces=True))
    # If the shutdown was already under way, repeat its warnings about unreachable hosts.  They were
    # logged before this `down` began to read the events.
    for text in _unreachable_host_warnings(run) if was_ending else ():
        run.warn(text)
    return _request_shutdown_and_wait(
        run, request, news, limit, grows=timeout is None, is_next=is_next
    )


def _request_shutdown_and_wait(
    run: Connection,
    request: protocol.Down,
    news: RotatedLogReader[RunEvent],
    limit: timedelta,
    *,
    grows: bool,
    is_next: bool,
) -> DownReport:
    """Send the shutdown `request` to the run's reconciler, and wait up to `limit` for the run to
    end.

    With `grows`, progress in fetching outputs or removing machines extends the deadline.

    If no reconciler is running, start one, unless another `down` command is about to do so.  Pass
    `is_next=True` if the caller itself has just told the old reconciler to exit.
    """
    folder = run.folder
    record = run.folder.record()
    deadline = time.monotonic() + limit.total_seconds()
    has_failed_before = bool(record and record.left and folder.pid() is not None)
    state = _TeardownProgress(starts_next=is_next, has_failed_before=has_failed_before)
    # Keep the lock file open, so that `samestat` below can detect when it is replaced.  A new lock
    # file means that this run has ended, and another run is using the folder.
    with suppress(FileNotFoundError), folder.lock.open("ab") as lock:
        while True:
            pid, record = folder.pid(), folder.record()
            if not os.path.samestat(os.fstat(lock.fileno()), folder.lock.stat()):
                break
            events = run.report_events(news)
            if grows and any(x.step == Step.FETCHING or x.kind == "reaped" for x in events):
                deadline = max(deadline, time.monotonic() + PROGRESS_EXTENSION_S + ANSWER_TIMEOUT_S)
            match _reconciler_state(folder, pid, record, state):
                case _ReconcilerState.ABSENT:
                    error = ReconcilerLaunch([f"--finish={folder.path}"]).wait_for_start_error(
                        deadline - time.monotonic()
                    )
                    state = replace(state, starts=state.starts + 1, start_error=error)
                case _ReconcilerState.NOT_ASKED:
                    state = replace(state, asked_pid=pid, start_error=None, starts_next=False)
                    _ask_to_end(run, request)
                case _ReconcilerState.GONE_WITH_ITS_PROGRAM:
                    return _archive_python_api_run(run)
                case _ReconcilerState.DOES_NOT_START:
                    return _incomplete_down_report(
                        run, state.start_error or run.no_reconciler_message()
                    )
                case _ReconcilerState.FAILED:
                    assert record is not None
                    return _incomplete_down_report(run, str(record.error))
                case _ReconcilerState.HANDED_OVER | _ReconcilerState.ENDING:
                    pass
            if time.monotonic() > deadline:
                late = f"not all nodes have ended within {format_duration(limit)}"
                lines = f"{late}; the reconciler keeps running", *_unreachable_host_warnings(run)
                return _incomplete_down_report(run, "\n".join(lines))
            time.sleep(POLL_S / 2)
    return _final_report(run, news)


def _reconciler_state(
    folder: RunFolder, pid: int | None, record: RunRecord | None, state: _TeardownProgress
) -> _ReconcilerState:
    """Classify the run's reconciler, so that `down` can start it, ask it, wait or give up."""
    if pid is not None:
        if pid != state.asked_pid:
            return _ReconcilerState.NOT_ASKED
        has_failed = record and record.left and record.keeps_trying and not state.has_failed_before
        return _ReconcilerState.FAILED if has_failed else _ReconcilerState.ENDING
    if folder.is_reconciler_being_replaced() and not state.starts_next:
        return _ReconcilerState.HANDED_OVER
    has_tried = state.starts > 0 or state.asked_pid is not None
    if record and record.error and has_tried:
        return _ReconcilerState.FAILED
    if record and not record.file:
        return _ReconcilerState.GONE_WITH_ITS_PROGRAM
    if state.start_error or state.starts == STARTS_MAX:
        return _ReconcilerState.DOES_NOT_START
    return _ReconcilerState.ABSENT


def _unreachable_host_warnings(run: Connection) -> list[str]:
    with suppress(ControlError):
        return list(run.status().silent_hosts or ())
    return []


def _incomplete_down_report(run: Connection, error: str) -> DownReport:
    """Build the report of a `down` that failed or timed out, and may have left machines."""
    record = run.folder.record()
    spend = StoredSource(run.folder).spend()
    return DownReport(run.name, False, record.left if record else (), error, spend=spend)


def _final_report(run: Connection, news: RotatedLogReader[RunEvent]) -> DownReport:
    """Build the result of `down` for a run that has just ended and been archived.

    First pass any events that the cursor `news` has not yet read to the progress callback.
    """
    ended = next(
        (f for f in ended_runs() if run_id_from_folder(f) == run_id_from_folder(run.folder)), None
    )
    if ended is None:
        return DownReport(run.name, True, unchecked=(_NO_RECORD,))
    news.folder = ended.path / "events"
    for event in news.read():
        run.progress(event)
    if (record := ended.record()) and record.pass_name:
        passes.await_last_pass(record.pass_name, record.environment)
    report = _down_report_from_archive(run, ended)
    if results := StoredSource(ended).results():
        return replace(report, unfetched=results.unfetched, spend=results.run.spend)
    return report


def _down_report_from_archive(run: Connection, ended: RunFolder) -> DownReport:
    """Build the result of `down` for a run that has already ended, from its saved `run.json`."""
    record = ended.record()
    unchecked = record.unchecked if record else ()
    unconfirmed = "\n".join(entry.text for entry in unchecked if entry.is_doubtful)
    texts = tuple(entry.text for entry in unchecked)
    kept = record.kept_outputs if record else ()
    return DownReport(
        run.name, not unconfirmed, (), unconfirmed or None, unchecked=texts, kept_outputs=kept
    )


def _refuse_if_outputs_unfetched(run: Connection) -> None:
    """Raise RequestRefused if ending the run could lose outputs that are still on its machines.

    This check is for a run that was started by a Python program which has since exited.  Once such
    a run has ended, `gc` removes its machines without fetching anything.
    """
    status = StoredSource(run.folder).last_status()
    groups = {group.group for group in status.groups if group.outputs_to}
    if owing := [n.node for n in status.nodes if n.group in groups and n.machine]:
        raise RequestRefused(
            f"the Python program that managed run {run.name} exited before it fetched the outputs "
            f"of {join_first_few(owing)}; start it again, or discard the outputs with "
            f"{run.hint('down --abandon-outputs')}"
        )


def _archive_python_api_run(run: Connection) -> DownReport:
    """End a run that was started through the Python API by a program that has since exited.

    Only that program knew how to reach the providers, so no machine can be removed.  This just
    archives the run's folder, and lists the remaining machines in the report.
    """
    folder, source = run.folder, StoredSource(run.folder)
    left = machines_left(source.last_status().nodes, source.state_file())
    if not folder.acquire(create=False):
        raise RequestRefused(
            f"run {run.name} was not ended, because another process has just started it again; "
            "repeat `down` to end it"
        )
    archive_run_folder(folder)
    folder.release()
    error = (
        f"the Python program of run {run.name} has ended without removing its machines; "
        "start it again, or remove them with `gc --yes` (for other hosts: `gc FILE --yes`)"
    )
    if left:
        return DownReport(run.name, False, left, error)
    return DownReport(run.name, True, unchecked=(_NO_PROVIDERS,))


def _ask_to_end(run: Connection, request: protocol.Down) -> bool:
    """Ask the reconciler to end the run.  Return False if it has exited without answering."""
    try:
        run.ask(request, protocol.Done)
    except NoAnswer as error:
        if run.folder.remote_reconciler_host():
            if request.abandon_outputs:
                raise
            # The reconciler on the other host will see the `down` marker file.
            return True
        if run.folder.pid() is not None:
            raise NoAnswer(
                f"{error}.  The shutdown request is saved, and the run ends as soon as a "
                "reconciler is able to act on it"
            ) from None
        return False
    except RequestRefused:
        # Treat a refusal as success.  Either the run has already ended, or its reconciler is from
        # another release and will act on the `down` marker file.
        pass
    return True


def complete_teardown(run: Connection, timeout: timedelta | None = None) -> RunStatus:
    """Finish shutting down a run whose shutdown was interrupted, and return its final status.

    The run's folder records that the user has not seen these results.  A caller that prints them
    should then call `RunFolder.mark_results_seen`.
    """
    run.folder.mark_results_unseen()
    report = down(run, timeout, abandon_outputs=False)
    is_complete = not report.left and run.has_ended()
    results = saved_status_source(run.current_files()).results() if is_complete else None
    if results is None:
        lines = report.error or "the results are lost", *(f"  {machine}" for machine in report.left)
        raise ControlError("\n".join([*lines, failed_shutdown_advice(run.folder)]))
    return results


def failed_shutdown_advice(folder: RunFolder) -> str:
    """Return advice for a shutdown that has left machines behind: how to retry, and how to remove
    the machines without fetching their outputs.
    """
    again = hint(folder, "down")
    abandon = hint(folder, "down --abandon-outputs")
    first = cleanup_retry_advice(folder) or f"{again} tries again"
    return f"{first}\n{abandon} ends the machines without their outputs"


def cleanup_retry_advice(folder: RunFolder) -> str:
    """Return advice for the user if the reconciler is still trying to remove machines after a
    failed shutdown, or else "".
    """
    pid = folder.pid()
    record = folder.record()
    if not (pid and record and record.keeps_trying):
        return ""
    again = (
        f"{hint(folder, 'down')} tries again, "
        "with the credentials of the terminal in which you run it"
    )
    if not record.is_detached:
        again = f"to give the reconciler other credentials, restart its service (process {pid})"
    if host := folder.remote_reconciler_host():
        again = f"it runs on {host}; there, {again}"
    return f"the reconciler keeps trying, and exits when the machines are gone\n{again}"

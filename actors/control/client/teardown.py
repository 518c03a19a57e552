"""Carries out `down` from another process, with the run's reconciler or with a new one."""

import os
import time
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.reports import DownReport, RunEvent, RunStatus
from cluster_reconciler.actors.control.client.connection import ANSWER_S, POLL_S, Connection
from cluster_reconciler.actors.control.client.launch import Launch
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import ControlError, NoAnswer, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunRecord
from cluster_reconciler.actors.control.run_dir.stored import StoredSource, as_folder, saved_source
from cluster_reconciler.actors.logs.segments import Cursor
from cluster_reconciler.executors.durations import duration, format_duration
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.uncoded import names_silent_host

FETCH_S = 60.0
"""The extra seconds that a run's shutdown is allowed each time it makes progress, by downloading
outputs or removing a machine.
"""
STARTS_MAX = 3
"""How many reconcilers one `down` starts before it gives up."""
_NO_RECORD = "the record of its end could not be kept; `gc FILE` looks for machines"
_NO_PROVIDERS = "only its Python program can ask its providers; `gc` looks for machines"


class _Reconciler(Enum):
    """Says what `down` finds when it looks for the run's reconciler."""

    HANDED_OVER = auto()  # Another `down` starts the next one.
    ABSENT = auto()
    GONE_WITH_ITS_PROGRAM = auto()
    DOES_NOT_START = auto()
    NOT_ASKED = auto()
    ENDING = auto()
    FAILED = auto()


class _Teardown(Struct, frozen=True):
    """Holds what one `down` remembers while it waits."""

    starts_next: bool
    """Whether it has told the old reconciler to exit, and has not met a new one yet."""
    has_failed_before: bool
    """Whether the run's record already listed remaining machines, which are then no news."""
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
    news = run.news()
    default = (record.drain_seconds if record else 0) + ANSWER_S
    limit = duration("timeout", default if timeout is None else timeout)
    if run.has_ended():
        return _report_of_end(run, as_folder(run.readable()))
    if why := folder.why_too_new():
        raise RequestRefused(why)
    if record and not record.file and folder.pid() is None and not abandon_outputs:
        _refuse_to_forget_outputs(run)
    was_ending = folder.is_ending()
    folder.mark_ending()
    request = protocol.Down(abandon_outputs)
    is_next = False
    if replaces and folder.pid() is not None:
        is_next = not _ask_to_end(run, replace(request, replaces=True))
    # Repeat the warnings that were issued before this command started.
    for text in _awaited_hosts(run) if was_ending else ():
        run.warn(text)
    return _await_end(run, request, news, limit, grows=timeout is None, is_next=is_next)


def _await_end(
    run: Connection,
    request: protocol.Down,
    news: Cursor[RunEvent],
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
    state = _Teardown(starts_next=is_next, has_failed_before=has_failed_before)
    # Keeping the lock file open distinguishes this run from a later one at the same path.
    with suppress(FileNotFoundError), folder.lock.open("ab") as lock:
        while True:
            pid, record = folder.pid(), folder.record()
            if not os.path.samestat(os.fstat(lock.fileno()), folder.lock.stat()):
                break
            events = run.report_events(news)
            if grows and any(x.step == Step.FETCHING or x.kind == "reaped" for x in events):
                deadline = max(deadline, time.monotonic() + FETCH_S + ANSWER_S)
            match _find_reconciler(folder, pid, record, state):
                case _Reconciler.ABSENT:
                    error = Launch([f"--finish={folder.path}"]).error(deadline - time.monotonic())
                    state = replace(state, starts=state.starts + 1, start_error=error)
                case _Reconciler.NOT_ASKED:
                    state = replace(state, asked_pid=pid, start_error=None, starts_next=False)
                    _ask_to_end(run, request)
                case _Reconciler.GONE_WITH_ITS_PROGRAM:
                    return _forget(run)
                case _Reconciler.DOES_NOT_START:
                    return _incomplete(run, state.start_error or run.no_reconciler_message())
                case _Reconciler.FAILED:
                    assert record is not None
                    return _incomplete(run, str(record.error))
                case _Reconciler.HANDED_OVER | _Reconciler.ENDING:
                    pass
            if time.monotonic() > deadline:
                late = f"not all nodes have ended within {format_duration(limit)}"
                lines = f"{late}; the reconciler goes on", *_awaited_hosts(run)
                return _incomplete(run, "\n".join(lines))
            time.sleep(POLL_S / 2)
    return _ended(run, news)


def _find_reconciler(
    folder: RunFolder, pid: int | None, record: RunRecord | None, state: _Teardown
) -> _Reconciler:
    if pid is not None:
        if pid != state.asked_pid:
            return _Reconciler.NOT_ASKED
        has_failed = record and record.left and record.keeps_trying and not state.has_failed_before
        return _Reconciler.FAILED if has_failed else _Reconciler.ENDING
    if folder.is_handed_over() and not state.starts_next:
        return _Reconciler.HANDED_OVER
    has_tried = state.starts > 0 or state.asked_pid is not None
    if record and record.error and has_tried:
        return _Reconciler.FAILED
    if record and not record.file:
        return _Reconciler.GONE_WITH_ITS_PROGRAM
    if state.start_error or state.starts == STARTS_MAX:
        return _Reconciler.DOES_NOT_START
    return _Reconciler.ABSENT


def silent_hosts(status: RunStatus) -> list[str]:
    """Return those of the run's warnings that report an unreachable host."""
    if status.silent_hosts is None:
        return [text for text in status.warnings if names_silent_host(text)]
    return list(status.silent_hosts)


def _awaited_hosts(run: Connection) -> list[str]:
    with suppress(ControlError):
        return silent_hosts(run.status())
    return []


def _incomplete(run: Connection, error: str) -> DownReport:
    record = run.folder.record()
    spend = StoredSource(run.folder).spend()
    return DownReport(run.name, False, record.left if record else (), error, spend=spend)


def _ended(run: Connection, news: Cursor[RunEvent]) -> DownReport:
    """Build the result of `down` for a run that has just ended and been archived.

    First pass any events that the cursor `news` has not yet read to the progress callback.
    """
    ended = next((f for f in ended_runs() if id_of(f) == id_of(run.folder)), None)
    if ended is None:
        return DownReport(run.name, True, unchecked=(_NO_RECORD,))
    news.folder = ended.path / "events"
    for event in news.read():
        run.progress(event)
    if (record := ended.record()) and record.pass_name:
        from cluster_reconciler.actors.control.run_dir import passes  # noqa: PLC0415  # slow

        passes.await_last_pass(record.pass_name, record.environment)
    report = _report_of_end(run, ended)
    if results := StoredSource(ended).results():
        return replace(report, unfetched=results.unfetched, spend=results.run.spend)
    return report


def _report_of_end(run: Connection, ended: RunFolder) -> DownReport:
    record = ended.record()
    unchecked = record.unchecked if record else ()
    unconfirmed = "\n".join(entry.text for entry in unchecked if entry.is_doubtful)
    texts = tuple(entry.text for entry in unchecked)
    kept = record.kept_outputs if record else ()
    return DownReport(
        run.name, not unconfirmed, (), unconfirmed or None, unchecked=texts, kept_outputs=kept
    )


def _refuse_to_forget_outputs(run: Connection) -> None:
    """Raise RequestRefused if ending the run could lose outputs that are still on its machines.

    This check is for a run that was started by a Python program which has since exited.  Once such
    a run has ended, `gc` removes its machines without fetching anything.
    """
    status = StoredSource(run.folder).last_status()
    groups = {group.group for group in status.groups if group.outputs_to}
    if owing := [n.node for n in status.nodes if n.group in groups and n.machine]:
        raise RequestRefused(
            f"the Python program of run {run.name} has ended before it fetched the outputs of "
            f"{some(owing)}; start it again, or give them up with "
            f"{run.hint('down --abandon-outputs')}"
        )


def _forget(run: Connection) -> DownReport:
    """End a run that was started through the Python API by a program that has since exited.

    Only that program knew how to reach the providers, so no machine can be removed.  This just
    archives the run's folder, and lists the remaining machines in the report.
    """
    from cluster_reconciler.actors.control.run_dir.archiving import archive  # noqa: PLC0415  # slow

    folder = run.folder
    nodes = (node for node in StoredSource(folder).last_status().nodes if node.state != "stopped")
    left = tuple(f"{n.node} at provider {n.provider}: {n.machine or 'unknown'}" for n in nodes)
    if not folder.acquire(create=False):
        raise RequestRefused(f"run {run.name} has just been started again; try again")
    archive(folder)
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
        if run.folder.other_host():
            if request.abandon_outputs:
                raise
            return True  # The reconciler will see the `down` marker file.
        if run.folder.pid() is not None:
            raise NoAnswer(f"{error}.  The run ends as soon as a reconciler works") from None
        return False
    except RequestRefused:
        # The run has ended, or its reconciler is another version and will see the `down` file.
        pass
    return True


def complete_teardown(run: Connection, timeout: timedelta | None = None) -> RunStatus:
    """Finish shutting down a run whose shutdown was interrupted, and return its final status.

    The run's folder records that the user has not seen these results.  A caller that prints them
    should then call `RunFolder.mark_reported`.
    """
    run.folder.mark_unreported()
    report = down(run, timeout, abandon_outputs=False)
    is_complete = not report.left and run.has_ended()
    results = saved_source(run.readable()).results() if is_complete else None
    if results is None:
        lines = report.error or "the results are lost", *(f"  {machine}" for machine in report.left)
        raise ControlError("\n".join([*lines, way_out(run.folder)]))
    return results


def way_out(folder: RunFolder) -> str:
    """Return advice for a shutdown that has left machines behind: how to retry, and how to remove
    the machines without fetching their outputs.
    """
    again = hint(folder, "down")
    abandon = hint(folder, "down --abandon-outputs")
    first = keeps_trying(folder) or f"{again} tries again"
    return f"{first}\n{abandon} ends the machines without their outputs"


def keeps_trying(folder: RunFolder) -> str:
    """Return advice for the user if the reconciler is still trying to remove machines after a
    failed shutdown, or else "".
    """
    pid = folder.pid()
    record = folder.record()
    if not (pid and record and record.keeps_trying):
        return ""
    again = f"{hint(folder, 'down')} tries again, with the keys of the terminal in which you run it"
    if not record.is_detached:
        again = f"to give it other keys, restart its service (process {pid})"
    if host := folder.other_host():
        again = f"it runs on {host}; there, {again}"
    return f"the reconciler keeps trying, and ends when they are gone\n{again}"

"""Handles an earlier run of the same file at startup: its results, or an unfinished `down`.

A run that its budget has stopped leaves a marker, so that no restart spends the whole budget again.
The marker outlasts the run's folder and its archive, because a service manager may restart it
forever.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import spent_text
from cluster_reconciler.actors.control.api.jobs import is_spent
from cluster_reconciler.actors.control.api.reports import RunStatus, SpendView
from cluster_reconciler.actors.control.api.wording import FLAGS
from cluster_reconciler.actors.control.client.connection import ANSWER_S, Connection
from cluster_reconciler.actors.control.client.reader import judged_by_records
from cluster_reconciler.actors.control.client.selection import hint, way_to_continue
from cluster_reconciler.actors.control.client.teardown import complete_teardown, down, way_out
from cluster_reconciler.actors.control.errors import (
    ControlError,
    NotReady,
    RequestRefused,
)
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import (
    RunFolder,
    RunRecord,
    runs_dir,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.control.run_dir.stored import StoredSource, as_folder
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.advice import plain_start_warnings
from cluster_reconciler.actors.resume.history import tasks_of
from cluster_reconciler.actors.resume.progress import (
    Inform,
    Progress,
    history_of,
    progress_of,
)
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.start_mode import Mode

RETRY_TIMEOUT_S = 10.0
"""The seconds that `up` waits while the previous run's reconciler keeps failing to remove machines.
After this time, `up` replaces that reconciler.
"""


def complete_ending(
    loaded: LoadedShape,
    named: str | None,
    inform: Callable[[str], None],
    *,
    mode: Mode,
    timeout: timedelta | None = None,
) -> RunStatus | None:
    """Finish cleaning up the shape file's previous run, if its reconciler died before doing so.

    Return that run's results if the user has not seen them, or else None.  The caller must show
    them and call `mark_reported`.  If `mode` resumes, always
    return None.

    `named` is the run that the user has asked to take over.  Raises ControlError.
    """
    try:
        folder = run_identity.folder_of(loaded)
    except ProviderError:
        return None  # Without a state directory no run is stored.
    results = StoredSource(folder).results()
    record = folder.record()
    is_own = record is not None and not run_identity.is_foreign(loaded, record)
    was_spent = is_own and _end_if_spent(folder)
    if mode.resumes and folder.is_up() and not folder.is_ending():
        run_identity.refuse_other_run(loaded, folder, named)
        ways = _ways_while_up(folder, mode)
        if run_identity.has_other_provider(loaded, folder):
            ways = f"to move it, end it with {hint(folder, 'down')}, and repeat this command"
        raise RequestRefused(f"the run is still up; {ways}")
    # A takeover would count the jobs that died with the reconciler as failed, and not run them.
    has_died = record is not None and not (record.leaves_nodes or record.background)
    is_cut_off = has_died and mode in {Mode.RESUME, Mode.STALE} and _has_jobs_here(loaded, folder)
    if record is None and not mode.resumes:
        last = next(_ended_runs(loaded, folder), None)
        results = StoredSource(last).results() if last and last.is_unreported() else None
        if folder.store.exists():
            return None
        if results is None or not results.finished:
            if last is not None:
                _warn_of_repeated_work(last, inform)
            for warning in plain_start_warnings(loaded, FLAGS):
                inform(printable(warning))
            return None
    elif is_own and (
        was_spent or is_cut_off or (results is not None and (mode.resumes or results.finished))
    ):
        run_identity.refuse_other_run(loaded, folder, named)
        inform("the last run has not come to its end yet; that is completed first")
        if is_cut_off:
            folder.mark_ending()
        with folder.hurried():
            results = complete_teardown(Connection(folder, None), timeout)
    else:
        return None
    if not mode.resumes and not is_spent(results):
        inform("its jobs had ended, so nothing runs now; the next start runs them anew")
    return (
        None
        if mode.resumes
        else judged_by_records(Connection(folder, None).readable(), results).status
    )


def refuse_other_provider(loaded: LoadedShape, folder: RunFolder) -> None:
    """Raise RequestRefused if a takeover has another `--provider`, which would repeat all work."""
    record = folder.record()
    if record is None or not run_identity.has_other_provider(loaded, folder):
        return
    stored = stored_in(folder)
    if run_identity.is_foreign(loaded, record) or (stored and stored.draining):
        return
    was = record.default_provider
    how = f"with --provider {was}" if was else "without --provider"
    raise RequestRefused(
        f"the run was started {how} and has not ended, so take it over that way; to move it, end "
        f"it with {hint(folder, 'down')}, and add --resume to keep the results of its jobs"
    )


def progress_to_plan(loaded: LoadedShape, mode: Mode, inform: Inform) -> Progress:
    """Predict which jobs `up` would count as done under `mode`, without changing any run.

    If the last run was killed, `up` would continue it.  Older results of that run's tasks then do
    not count, because the run had set out to repeat them.
    """
    history = history_of(loaded)
    with suppress(ProviderError):
        folder = run_identity.folder_of(loaded)
        record, start = folder.record(), start_id(folder.store)
        own = next((past for past in history.starts if past.record.id == start), None)
        has_nodes = record and (record.leaves_nodes or record.background)
        if own and has_nodes and not (folder.is_ending() or StoredSource(folder).results()):
            tasks = tasks_of(own)
            older = (
                replace(
                    past, jobs={job.id: job for job in past.jobs.values() if job.task not in tasks}
                )
                for past in history.starts
                if past is not own
            )
            history = replace(history, starts=[*older, own])
            return progress_of(loaded, mode, inform, history).of_takeover()
    return progress_of(loaded, mode, inform, history)


def _ways_while_up(folder: RunFolder, mode: Mode) -> str:
    """Return advice on which subcommands take the place of `mode` while the run is up."""
    ways = f"{hint(folder, 'restart --failed')} runs its failed jobs again"
    if mode is not Mode.FAILED:
        ways += f", {hint(folder, 'apply')} adds new ones"
        if mode is Mode.STALE:
            ways += f", {hint(folder, 'restart GROUP')} repeats a stale group"
        ways += f", and {FLAGS[mode]} works after its end"
    return ways


def _has_jobs_here(loaded: LoadedShape, folder: RunFolder) -> bool:
    """Return whether the stored run has jobs, and its shape file has not moved."""
    return bool(start_id(folder.store)) and Path(full_name(loaded.file)) in folder.origin().files


def _warn_of_repeated_work(last: RunFolder, inform: Callable[[str], None]) -> None:
    results = StoredSource(last).results()
    if results and (way := way_to_continue(last, background=results.run.background)):
        inform(printable(f"warning: this start runs all jobs anew; {way}"))


def mark_reported(results: RunStatus) -> None:
    """Record that the user has seen the `results` of an ended run, so that the next `up` does not
    show them again.
    """
    for past in ended_runs():
        if id_of(past) == results.run.id:
            past.mark_reported()


def _ended_runs(loaded: LoadedShape, folder: RunFolder) -> Iterator[RunFolder]:
    for past in ended_runs():
        if id_of(past) == folder.path.name and (record := past.record()):
            is_named = bool(loaded.name) and loaded.name == record.name
            # An archived record has no `files`.
            is_of_file = is_named or full_name(loaded.file) in {record.file, record.first_file}
            if is_of_file and not run_identity.is_of_another_project(loaded.file, past):
                yield past


def finish_down(
    folder: RunFolder, inform: Callable[[str], None], timeout: timedelta | None = None
) -> None:
    """Complete the run's unfinished shutdown (`down`), if there is one, so that the run can start
    again.

    Unreachable hosts are not waited for.  Raises NotReady after the timeout.  Raises ControlError
    if the run has used up its budget and its machines cannot be removed.
    """
    is_spent = _end_if_spent(folder)
    if not folder.is_ending():
        return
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
        _warn_of_repeated_work(as_folder(run.readable()), inform)
        return
    if is_spent:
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


def _spent_mark(record: RunRecord) -> Path:
    key = sha256(ascii(record.name or record.owner or record.program).encode()).hexdigest()[:8]
    return runs_dir().with_name("spent") / f"{record.run_id}-{key}.json"


def remember_spent(record: RunRecord, spend: SpendView) -> None:
    """Write a file which records that this run has used up its budget, so that an automatic restart
    does not spend it again.  Raises OSError.
    """
    mark = _spent_mark(record)
    mark.parent.mkdir(0o700, exist_ok=True)
    RunFolder(mark.parent).write(mark.name, msgspec.json.encode(spend), durable=True)


def forget_spent(record: RunRecord) -> None:
    """Delete the file which records that this run used up its budget, because it has been started
    again.
    """
    with suppress(OSError):
        _spent_mark(record).unlink()


def why_repeated(record: RunRecord, shape: ClusterShape) -> str | None:
    """Return a warning if the previous run used up its budget and `budget.total` is unchanged, so
    that starting would spend the same amount again.  Otherwise return None.
    """
    try:
        spend = msgspec.json.decode(_spent_mark(record).read_bytes(), type=SpendView)
    except (OSError, msgspec.DecodeError):
        return None
    if shape.budget is None or shape.budget.total != spend.budget_total:
        return None
    return (
        f"the budget has stopped the last run with {spent_text(spend)}, "
        "and this start would spend that again"
    )


def _end_if_spent(folder: RunFolder) -> bool:
    """If the saved state shows that the run ran out of budget, mark the run to be shut down and
    return True.

    The reconciler normally writes that marker itself, but may have been killed first.
    """
    stored = stored_in(folder)
    is_spent = bool(stored and stored.used_up and stored.draining)
    if is_spent:
        folder.mark_ending()
    return is_spent

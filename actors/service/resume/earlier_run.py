"""Handles an earlier run of the same file at startup: its results, or an unfinished `down`.

A run that its budget has stopped leaves a marker, so that no restart spends the whole budget again.
The marker outlasts the run's folder and its archive, because a service manager may restart it
forever.
"""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from graphlib import TopologicalSorter
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.actors.control.api.costs import spent_text
from cluster_reconciler.actors.control.api.jobs import is_spent, jobs_of, with_rows_of
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus, SpendView
from cluster_reconciler.actors.control.client.connection import ANSWER_S, Connection
from cluster_reconciler.actors.control.client.selection import hint, way_to_continue
from cluster_reconciler.actors.control.client.teardown import complete_teardown, down, way_out
from cluster_reconciler.actors.control.errors import (
    BudgetUsedUp,
    ControlError,
    NotReady,
    RequestRefused,
)
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import (
    RunFolder,
    RunRecord,
    is_command,
    runs_dir,
)
from cluster_reconciler.actors.control.run_dir.journal import output_folder
from cluster_reconciler.actors.control.run_dir.moved_outputs import (
    current_outputs_folder,
    original_outputs_folder,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.service.resume import run_identity
from cluster_reconciler.actors.service.resume.spared import with_spared
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.actors.store.rerun import EarlierJob, continued
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.decider.life import Version
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.matrix import identity_of

RETRY_TIMEOUT_S = 10.0
"""The seconds that `up` waits while the previous run's reconciler keeps failing to remove machines.
After this time, `up` replaces that reconciler.
"""


def complete_ending(
    loaded: LoadedShape,
    named: str | None,
    inform: Callable[[str], None],
    *,
    reruns: bool,
    timeout: timedelta | None = None,
) -> RunStatus | None:
    """Deal with the previous run of a shape file before a new run starts.

    If that run was over but its reconciler died before cleaning up, finish the cleanup now.

    Return the run's results if the user has not seen them.  The caller must then show them and call
    `mark_reported`.  Otherwise return None, and warn about finished jobs that the new run would
    repeat.

    `reruns` is true for `up --failed`, which always gets None.  `named` is the run that the user
    asked to take over, if any.  Raises ControlError.
    """
    try:
        folder = run_identity.folder_of(loaded)
    except ProviderError:
        return None  # Without a state directory no run is stored.
    results = folder.results()
    record = folder.record()
    is_own = record is not None and not run_identity.is_foreign(loaded, record)
    was_spent = is_own and _end_if_spent(folder)
    if reruns and folder.pid() is not None and not folder.is_ending():
        run_identity.refuse_other_run(loaded, folder, named)
        again = hint(folder, "restart --failed")
        raise RequestRefused(f"the run is still up; {again} runs its failed jobs again")
    if record is None and not reruns and (last := next(_ended_runs(loaded, folder), None)):
        results = last.results() if last.is_unreported() else None
        if results is None or not results.finished or folder.store.exists():
            if not folder.store.exists():
                _warn_of_repeated_work(last, inform)
                _warn_of_repeated_rows(last, loaded.shape, inform)
            return None
    elif is_own and (was_spent or (results is not None and (reruns or results.finished))):
        run_identity.refuse_other_run(loaded, folder, named)
        inform("the last run has not come to its end yet; that is completed first")
        with folder.hurried():
            results = complete_teardown(Connection(folder, None), timeout)
    else:
        return None
    if not reruns and not is_spent(results):
        inform("its jobs had ended, so nothing runs now; the next start runs them anew")
    return None if reruns else results


def last_results(loaded: LoadedShape, folder: RunFolder) -> tuple[list[RunFolder], RunStatus]:
    """Return the folders of the shape file's past runs, latest first, and the latest run's results.

    Raises RequestRefused if `up --failed` cannot continue from those results.
    """
    runs = [*_ended_runs(loaded, folder)]
    results = runs[0].results() if runs else None
    if results is None or not jobs_of(results):
        raise RequestRefused(
            f"--failed: no results of an earlier run of {loaded.file} are kept; "
            "without --failed all jobs run"
        )
    before = len(results.nodes)
    now = sum(group.count for group in loaded.shape.groups)
    if is_command(loaded.file) and before != now and not loaded.shape.rows:
        raise RequestRefused(f"--failed: the earlier run had -n {before}; give the same options")
    spend = results.run.spend
    total = loaded.shape.budget and loaded.shape.budget.total
    used_up = (spend.budget_total or 0) if spend and spend.is_spent else 0
    if spend and total and total <= max(spend.total, used_up):
        raise BudgetUsedUp(
            f"--failed goes on counting from the last run, with {spent_text(spend)}; "
            "raise budget.total"
        )
    return runs, results


def _warn_of_repeated_work(last: RunFolder, inform: Callable[[str], None]) -> None:
    results = last.results()
    if results and (way := way_to_continue(last, background=results.run.background)):
        inform(printable(f"warning: this start runs all jobs anew; {way}"))


def _warn_of_repeated_rows(
    last: RunFolder, shape: ClusterShape, inform: Callable[[str], None]
) -> None:
    """Warn that `up` will repeat tasks that succeeded in the last run, if the user has since added
    rows to a `matrix`.

    The warning suggests `up --failed`, which skips those tasks.
    """
    if not shape.rows or (results := last.results()) is None:
        return
    wanted = {(name, identity_of(row)) for name, rows in shape.rows.items() for row in rows}
    had = {(node.group, identity_of(node.values)): node.state for node in results.nodes}
    done = sum(had.get(task) == "succeeded" for task in wanted)
    if done and wanted - had.keys():
        is_in_place = any(group.shape.options.get("workdir") for group in shape.groups)
        later = "" if is_in_place else ", also if you end this start"
        inform(
            f"warning: this start repeats {counted(done, 'task')} of the last run; "
            f"`up --failed` runs only what is new or has not succeeded{later}"
        )


def left_to_run(loaded: LoadedShape) -> int | None:
    """Return how many jobs `up --failed` would run, or None if there is no run to continue."""
    with suppress(ProviderError, ControlError):
        if not (folder := run_identity.folder_of(loaded)).store.exists():
            runs, results = last_results(loaded, folder)
            results, _ = with_spared(runs, results, loaded.shape)
            shape = with_rows_of(results, loaded.shape)
            return len(jobs_in(shape) - _done(results, shape))
    return None


def jobs_in(shape: ClusterShape) -> set[str]:
    """Return the names of all jobs in the shape."""
    groups = (
        group for group in shape.groups if group.boot.lifecycle and group.boot.lifecycle.is_job
    )
    return {node for group in groups for node in shape.tasks_of(group)}


def carry_over(
    runs: Sequence[RunFolder],
    last: RunStatus,
    folder: RunFolder,
    shape: ClusterShape,
    inform: Callable[[str], None],
) -> ClusterShape:
    """Set up the new run in `folder` so that `up --failed` can skip the jobs that already
    succeeded.

    This copies in the job results, costs and logs of the earlier `runs`.  `last` is the status of
    the most recent run.

    Returns `shape` with its `matrix` rows numbered as before, so that each task keeps its name.
    Raises RequestRefused if outputs that a job needs are gone, or if `folder` cannot be written.
    """
    results, spared = with_spared(runs, last, shape)
    shape = with_rows_of(results, shape)
    done = _done(results, shape)
    earlier = (*results.nodes, *results.removed)
    jobs = {
        node.node: EarlierJob(
            node.attempt,
            node.node in done,
            None if node.duration is None else timedelta(seconds=node.duration),
            # A job that has succeeded, and runs again all the same, starts afresh.
            ""
            if node.is_torn or (node.state == "succeeded" and node.node not in done)
            else original_outputs_folder(node),
            node.origin or "",
            Version(node.code or "", node.command_digest or ""),
            _copy_of(node),
            node.checkpoint_at,
            node.values,
            node.cost,
        )
        for node in earlier
        if node.attempt is not None
    }
    usable = done & {node for group in shape.groups for node in shape.tasks_of(group)}
    for group in shape.groups:
        needed = (
            dependency
            for dependency in earlier
            if dependency.group in group.after and dependency.node in usable
        )
        for dependency in needed if shape.tasks_of(group).keys() - done else ():
            if dependency.outputs and not current_outputs_folder(dependency):
                raise RequestRefused(
                    f"--failed: {group.group_id} needs the outputs of {dependency.node}, but "
                    f"what it fetched to {dependency.outputs} is gone; "
                    "put it back, or run all jobs without --failed"
                )
    spent = results.run.spend.total if results.run.spend else 0.0
    try:
        RunStore(folder.store).write(continued(shape, jobs, datetime.now(UTC), spent))
    except OSError as error:
        cause = f"{folder.store} cannot be written: {error.strerror}"
        raise RequestRefused(f"{cause}; make room, or set XDG_STATE_HOME") from None
    folder.mark_continuation()
    for job in earlier:
        with suppress(OSError):  # Missing logs are no reason to refuse the run.
            logs = output_folder(spared.get(job.node, runs[0]).path, job.node)
            shutil.copytree(logs, output_folder(folder.path, job.node), dirs_exist_ok=True)
    if kept := [node for node in spared if node in done]:
        jobs_kept = f"the success of {counted(len(kept), 'job')}"
        inform(printable(f"--failed keeps {jobs_kept} from before the last run: {some(kept, 3)}"))
    return shape


def _copy_of(job: NodeView) -> str:
    """Return the local folder that has the job's latest checkpoint, so that a rerun can resume from
    it.

    Return "" if there is no such folder, or if the job has succeeded.
    """
    folder = job.checkpoint or ""
    return folder if job.state != "succeeded" and os.path.isdir(folder) else ""


def _done(results: RunStatus, shape: ClusterShape) -> set[str]:
    """Return the names of the jobs that `up --failed` can skip.

    These are the jobs that succeeded, with two exceptions:

    - A group whose nodes must run together is repeated whole if any of them did not succeed.
    - A job is repeated if a group in its `after` runs again, or has gained or lost `matrix` rows.
    """
    tasks = {group.group_id: shape.tasks_of(group) for group in shape.groups}
    values = {str(name): row for some in tasks.values() for name, row in some.items()}
    done = {
        node.node
        for node in (*results.nodes, *results.removed)
        if node.state == "succeeded" and node.values == values.get(node.node, node.values)
    }
    groups = {group.group_id: group for group in shape.groups}
    had = {node.node for node in results.nodes if node.values}
    has = {name for name, row in values.items() if row}
    edited = set(map(group_of, had ^ has))
    for name in TopologicalSorter(
        {name: group.after for name, group in groups.items()}
    ).static_order():
        group = groups[name]
        is_gang = group.boot.lifecycle is not None and group.boot.lifecycle.together
        needed = (*group.after, name) if is_gang else group.after
        if any(dependency in edited or tasks[dependency].keys() - done for dependency in needed):
            done -= tasks[name].keys()
    return done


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
        _warn_of_repeated_work(run.readable(), inform)
        return
    if is_spent:
        raise ControlError(f"{report.error}\n{way_out(folder)}")
    if pid := _retrying(folder):
        _stop_retrying(folder, pid)
    elif timeout is not None and time.monotonic() >= began + timeout.total_seconds():
        late = "the time is up, and the earlier `down` has not ended, so nothing was started"
        raise NotReady(late, folder.last_status())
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


def stored_in(folder: RunFolder) -> Stored | None:
    """Read the run's state file.  Return None if it is missing or damaged; the cluster reports the
    damage when it starts.
    """
    with suppress(StoreRefused):
        return RunStore(folder.store).read()
    return None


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

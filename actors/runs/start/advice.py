"""Builds the error messages for the refusals in `table.py`.  Nothing is decided here."""

from collections.abc import Callable, Mapping

from cluster_reconciler.actors.runs.control.client.selection import (
    hint,
    id_taken_message,
    up_command_hint,
)
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp, RequestRefused, RunKept
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, is_generated_shape_file
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager.run_identity import is_of_another_project
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.actors.runs.start.last_run import LastRun
from cluster_reconciler.actors.runs.start.table import (
    PreviousRunCondition,
    StartMethod,
    StartRefusal,
)
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.messages.start_mode import Mode


def refusal_error(refusal: StartRefusal, last: LastRun) -> RequestRefused | ShapeFileError:
    """Return the exception that explains why a run may not start, and what the user can do."""
    if refusal is StartRefusal.HAZARD:
        error = ShapeFileError(last.loaded.hazard_faults())
        is_launched_by_cli = last.request.way in {StartMethod.DETACHED, StartMethod.FOLLOWING}
        return RequestRefused(str(error)) if is_launched_by_cli else error
    is_in_program = last.request.way in {StartMethod.SERVED_FILE, StartMethod.UNSERVED_FILE}
    kind = RequestRefused
    if refusal is StartRefusal.SAME_BUDGET:
        kind = BudgetUsedUp
    elif is_in_program and refusal in {StartRefusal.STILL_UP, StartRefusal.NOT_SERVED}:
        # Use `RunKept`, which the Python API converts to `RunLocked`.  A program then gets the same
        # exception as when another process holds the run's lock.
        kind = RunKept
    return kind(_TEXTS[refusal](last))


def down_advice(folder: RunFolder) -> str:
    """Return the advice to end the run, with a command that works in any directory."""
    return f"end it with {hint(folder, 'down', anywhere=True)}"


def _still_up_message(last: LastRun) -> str:
    folder = last.folder
    mode = last.request.mode
    if PreviousRunCondition.OTHER_PROVIDER in last:
        ways = f"to move it, end it with {hint(folder, 'down')}, and repeat this command"
        return f"the run is still up; {ways}"
    if rerun := last.request.rerun:
        names = ("JOB",) if any("=" in word for word in rerun) else rerun
        restart = f"{hint(folder, 'restart', *names)} repeats jobs now, without the later steps"
        return (
            f"the run is still up; {restart}, and {last.request.wording[mode]} works after its end"
        )
    ways = f"{hint(folder, 'restart --failed')} runs its failed jobs again"
    if mode is not Mode.FAILED:
        ways += f", {hint(folder, 'apply')} adds new ones"
        if mode is Mode.STALE:
            ways += f", {hint(folder, 'restart GROUP')} repeats a stale group"
        ways += f", and {last.request.wording[mode]} works after its end"
    return f"the run is still up; {ways}"


def _wait_or_down_advice(folder: RunFolder) -> str:
    return f"{hint(folder, 'wait')} gives its results, {hint(folder, 'down')} ends it"


def _change_provider_advice(last: LastRun) -> str:
    resume = last.request.wording[Mode.RESUME]
    return f"{down_advice(last.folder)}, and add {resume} to keep the results of its jobs"


def _cannot_switch_provider_message(last: LastRun) -> str:
    """Return the error message for an attempt to switch an active run to another provider."""
    where = last.folder.origin().default_provider or DEFAULT
    name = StoredSource(last.folder).info().name
    return f"run {name} is up on {where}, and cannot move; {_change_provider_advice(last)}"


def _other_provider_message(last: LastRun) -> str:
    """Return the error for a takeover with a different `--provider` than the run started with."""
    was = last.folder.origin().default_provider
    how = f"with --provider {was}" if was else "without --provider"
    return (
        f"the run was started {how} and has not ended, so take it over that way; "
        f"to move it, {_change_provider_advice(last)}"
    )


def _other_shape_message(last: LastRun) -> str:
    """Return the error message for calling `up()` while the run is up with a different shape."""
    name = StoredSource(last.folder).info().name
    return (
        f"run {name} is up with another shape; pass apply=True to change it, "
        f"use connect({name!r}) to leave it as it is, or {down_advice(last.folder)}"
    )


def _would_end_nodes_message(last: LastRun) -> str:
    """Return the error message for a foreground command that would stop a background run."""
    down = hint(last.folder, "down", anywhere=True)
    if is_generated_shape_file(last.loaded.file):
        return (
            "`run` in the foreground would end the nodes that this run has in the background; "
            f"keep them by adding -d, or end them with {down}"
        )
    return (
        "`up --once` would end the nodes that this run has in the background; "
        f"keep them with {up_command_hint(last.folder)}, or end them with {down}"
    )


def _serve_required_message(last: LastRun) -> str:
    """Return the error for `Cluster.from_file` without `serve=True` while the file's run is up."""
    if is_of_another_project(last.loaded.file, last.folder):
        return id_taken_message(last.folder, "give this file a `name` of its own")
    run = StoredSource(last.folder).info()
    takes_over = "" if run.pid else ", or take it over with serve=True"
    return f"run {run.name} of {run.file} is up; {down_advice(last.folder)}{takes_over}"


def _unfinished_calls_message(last: LastRun) -> str:
    calls = counted(last.unfinished_job_count, "unfinished call")
    return (
        f"run {last.loaded.name} has {calls} of an earlier script; "
        f"pass resume=True to continue it, or {down_advice(last.folder)}"
    )


_TEXTS: Mapping[StartRefusal, Callable[[LastRun], str]] = {
    StartRefusal.FOREIGN: lambda last: str(last.takeover_refusal),
    StartRefusal.STILL_UP: _still_up_message,
    StartRefusal.UP_ALREADY: lambda last: (
        f"the run is up already, and nothing was changed; {_wait_or_down_advice(last.folder)}"
    ),
    StartRefusal.IN_SLURM: lambda last: (
        f"the run is up already, and Slurm runs its reconciler; {_wait_or_down_advice(last.folder)}"
    ),
    StartRefusal.CANNOT_MOVE: _cannot_switch_provider_message,
    StartRefusal.STARTED_ELSEWHERE: _other_provider_message,
    StartRefusal.OTHER_SHAPE: _other_shape_message,
    StartRefusal.WOULD_END_NODES: _would_end_nodes_message,
    StartRefusal.UNFINISHED: _unfinished_calls_message,
    StartRefusal.NOT_SERVED: _serve_required_message,
    StartRefusal.SAME_BUDGET: lambda last: (
        f"{last.repeated_budget_warning}; change budget.total to start the run"
    ),
}

"""Puts the table's refusals into words.  Nothing is decided here."""

from collections.abc import Callable, Mapping

from cluster_reconciler.actors.control.client.selection import hint, id_taken, start_hint
from cluster_reconciler.actors.control.errors import BudgetUsedUp, RequestRefused, RunKept
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, is_command
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.service.run_identity import is_of_another_project
from cluster_reconciler.actors.start.last_run import LastRun
from cluster_reconciler.actors.start.table import Fact, StartRefusal, Way
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.messages.start_mode import Mode


def error_for(refusal: StartRefusal, last: LastRun) -> RequestRefused:
    """Return the error that gives the cause of a refusal, and what the user can do."""
    is_in_program = last.request.way in {Way.SERVED_FILE, Way.UNSERVED_FILE}
    kind = RequestRefused
    if refusal is StartRefusal.SAME_BUDGET:
        kind = BudgetUsedUp
    elif is_in_program and refusal in {StartRefusal.STILL_UP, StartRefusal.NOT_SERVED}:
        kind = RunKept  # The program gets `RunLocked`, as from the lock.
    return kind(_TEXTS[refusal](last))


def end_it(folder: RunFolder) -> str:
    """Return the advice to end the run, with a command that works in any directory."""
    return f"end it with {hint(folder, 'down', anywhere=True)}"


def _still_up(last: LastRun) -> str:
    folder = last.folder
    mode = last.request.mode
    if Fact.OTHER_PROVIDER in last:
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


def _wait_or_end(folder: RunFolder) -> str:
    return f"{hint(folder, 'wait')} gives its results, {hint(folder, 'down')} ends it"


def _way_to_move(last: LastRun) -> str:
    resume = last.request.wording[Mode.RESUME]
    return f"{end_it(last.folder)}, and add {resume} to keep the results of its jobs"


def _cannot_move(last: LastRun) -> str:
    where = last.folder.origin().default_provider or DEFAULT
    name = StoredSource(last.folder).info().name
    return f"run {name} is up on {where}, and cannot move; {_way_to_move(last)}"


def _started_elsewhere(last: LastRun) -> str:
    was = last.folder.origin().default_provider
    how = f"with --provider {was}" if was else "without --provider"
    return (
        f"the run was started {how} and has not ended, so take it over that way; "
        f"to move it, {_way_to_move(last)}"
    )


def _other_shape(last: LastRun) -> str:
    name = StoredSource(last.folder).info().name
    return (
        f"run {name} is up with another shape; pass apply=True to change it, "
        f"use connect({name!r}) to leave it as it is, or {end_it(last.folder)}"
    )


def _would_end_nodes(last: LastRun) -> str:
    down = hint(last.folder, "down", anywhere=True)
    if is_command(last.loaded.file):
        return (
            "`run` in the foreground would end the nodes that this run has in the background; "
            f"keep them by adding -d, or end them with {down}"
        )
    return (
        "`up --once` would end the nodes that this run has in the background; "
        f"keep them with {start_hint(last.folder)}, or end them with {down}"
    )


def _not_served(last: LastRun) -> str:
    if is_of_another_project(last.loaded.file, last.folder):
        return id_taken(last.folder, "give this file a `name` of its own")
    run = StoredSource(last.folder).info()
    takes_over = "" if run.pid else ", or take it over with serve=True"
    return f"run {run.name} of {run.file} is up; {end_it(last.folder)}{takes_over}"


def _unfinished(last: LastRun) -> str:
    calls = counted(last.unfinished, "unfinished call")
    return (
        f"run {last.loaded.name} has {calls} of an earlier script; "
        f"pass resume=True to continue it, or {end_it(last.folder)}"
    )


_TEXTS: Mapping[StartRefusal, Callable[[LastRun], str]] = {
    StartRefusal.FOREIGN: lambda last: str(last.why_foreign),
    StartRefusal.STILL_UP: _still_up,
    StartRefusal.UP_ALREADY: lambda last: (
        f"the run is up already, and nothing was changed; {_wait_or_end(last.folder)}"
    ),
    StartRefusal.IN_SLURM: lambda last: (
        f"the run is up already, in Slurm's hands; {_wait_or_end(last.folder)}"
    ),
    StartRefusal.CANNOT_MOVE: _cannot_move,
    StartRefusal.STARTED_ELSEWHERE: _started_elsewhere,
    StartRefusal.OTHER_SHAPE: _other_shape,
    StartRefusal.WOULD_END_NODES: _would_end_nodes,
    StartRefusal.UNFINISHED: _unfinished,
    StartRefusal.NOT_SERVED: _not_served,
    StartRefusal.SAME_BUDGET: lambda last: (
        f"{last.why_same_budget}; change budget.total to start it"
    ),
}

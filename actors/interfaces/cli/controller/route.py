"""Decides whether to forward a subcommand to a controller.

Most subcommands pass through this module, so it imports little.
"""

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.actors.interfaces.cli.arguments import Options, Verb
from cluster_reconciler.actors.interfaces.cli.exit_codes import NOT_RUN
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.controlled import (
    RemoteRun,
    controller_conflict_error,
    runs_on_controllers,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    SHAPE_SUFFIXES,
    canonical_path,
    cwd_and_project_file,
    may_be_shape_file,
)
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.file_limits import SHAPE_BYTES_MAX, read_limited
lazy from cluster_reconciler.actors.interfaces.cli.controller import commands
lazy from cluster_reconciler.actors.interfaces.cli.running.reporting import print_error
lazy from cluster_reconciler.actors.runs.control.client import selection
lazy from cluster_reconciler.actors.runs.control.client.selection import matching_runs
lazy from cluster_reconciler.actors.runs.control.run_dir.archive import ended_at, ended_runs
lazy from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
lazy from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
lazy from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
lazy from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document
lazy from cluster_reconciler.executors.providers.common.abandoned import abandoned_directories


def forwarding_handler(words: list[str], options: Options) -> Verb | None:
    """Return a function that forwards the subcommand to the remote host that manages the run.

    Return None if the subcommand should be executed locally.
    """
    if is_controller():
        return None
    try:
        return _remote_handler(words, options, runs_on_controllers())
    except RequestRefused as refused:
        return partial(report_startup_error, refused)


def report_startup_error(error: ControlError, options: Options, output: Output) -> int:
    """Print an error that prevents the subcommand from starting, and return the exit code."""
    return print_error(error, options, output, NOT_RUN if options.verb == "exec" else None)


def _handler(command: Callable[..., int], *arguments: object) -> Verb:
    """Return a subcommand handler that calls `command` with `arguments`, and reports its errors."""

    def run(options: Options, output: Output) -> int:
        try:
            return command(*arguments, options, output)
        except ControlError as error:
            return report_startup_error(error, options, output)

    return run


def _remote_handler(words: list[str], options: Options, runs: list[RemoteRun]) -> Verb | None:
    """Return the function that carries out the subcommand for remote runs, or None if it is local.

    `runs` holds this machine's records of remote runs.  Raises RequestRefused.
    """
    match options.verb:
        case "ps":
            is_remote = options.controller or any(run.is_open for run in runs)
            return _handler(commands.ps, runs) if is_remote else None
        case "results" if options.all:
            # `results --all` runs locally, because it reads only the downloaded records.
            return None
        case "run":
            return _route_run_subcommand(words, options)
        case "gc":
            return _route_gc(words, options, runs)
        case "up" if options.finish or options.pass_of:
            return None
        case "up" | "doctor" | "offers":
            return _route_by_shape_file(words, options, runs)
        case _:
            return _route_existing_run(words, options, runs)


def _route_run_subcommand(words: list[str], options: Options) -> Verb | None:
    """Return a handler that forwards `run` to the controller given with `-H`, or else None."""
    if options.name and (
        why := controller_conflict_error(options.controller or "", "", options.name)
    ):
        raise RequestRefused(why)
    return _handler(commands.run, words) if options.controller else None


def _route_gc(words: list[str], options: Options, runs: list[RemoteRun]) -> Verb | None:
    """Return the function that carries out `gc` if it concerns a controller, or else None.

    The choice depends on the hosts given with `--forget`, or else on the shape files.
    """
    if any(run.host in options.forget for run in runs):
        return _handler(commands.forget, runs)
    if not options.files and _has_no_abandoned_nodes(options.forget):
        # Forward `gc --forget` to the controller of the current project's run.  This machine has no
        # records of abandoned nodes on the named hosts, but the controller may have some.
        options.run = None
        options.names = []
        return _route_existing_run(words, options, runs)
    return _route_by_shape_file(words, options, runs)


def _route_existing_run(words: list[str], options: Options, runs: list[RemoteRun]) -> Verb | None:
    """Return a handler that forwards a subcommand such as `status`, or None for a local run."""
    words = _replace_file_with_run_name(words, options, runs)
    find = _candidate_runs_for_apply if options.verb == "apply" else _candidate_runs
    meant = find(options, runs)
    if not meant:
        return None
    if options.verb == "accept":
        raise RequestRefused(
            "`accept` does not support a run on a controller; `up --resume` keeps stale results, "
            "and `up --rerun JOB` repeats only the chosen ones"
        )
    command = commands.of_results if options.verb in {"results", "logs"} else commands.of_runs
    return _handler(command, words, meant)


def _replace_file_with_run_name(
    words: list[str], options: Options, runs: list[RemoteRun]
) -> list[str]:
    """If the user selected a remote run by its shape file, substitute the run's name.

    The controller would not find the file, because its copy has a different path.  This updates
    `options`, and returns the new command line.
    """
    may_begin_with_run = options.verb not in {"apply", "cp", "dashboard"} and options.names
    file = options.run or (options.names[0] if may_begin_with_run else "")
    if not may_be_shape_file(file) or any(run.matches_name(file) for run in runs):
        return words
    name = next((run.name for run in runs if run.has_shape_file(canonical_path(file))), "")
    if not name or (not options.run and _names_node_or_group(file, options)):
        return words
    if options.run:
        options.run = name
    else:
        options.names[0] = name
    # Find the argument that ends with the file name.  This matches both `FILE` and `--run=FILE`.
    at = next(index for index, word in enumerate(words) if word.endswith(file))
    return [*words[:at], words[at].removesuffix(file) + name, *words[at + 1 :]]


def _candidate_runs_for_apply(options: Options, runs: list[RemoteRun]) -> list[RemoteRun]:
    """Return the remote runs that `apply` could be meant for, or an empty list if it is local.

    If a shape file is its only argument, that file's own run comes before the current directory's.
    """
    meant = _candidate_runs(options, runs)
    file = next((word for word in options.names if word.lower().endswith(SHAPE_SUFFIXES)), None)
    if file is None:
        return meant
    names_only_file = options.names == [file] and not options.run
    if names_only_file:
        runs_of_file = [run for run in runs if run.file == canonical_path(file) and run.is_open]
        if runs_of_file:
            return runs_of_file
    if not meant and _read_controller_keys(file)[0]:
        raise RequestRefused(
            f"{file} sets `controller`, but no run was started there from this machine; stop any "
            "local run of this file with `down` (a run cannot move between hosts), then run `up -d`"
        )
    return meant


def _has_no_abandoned_nodes(hosts: list[str]) -> bool:
    """Return whether, by this machine's records, none of the `hosts` has nodes left to clean up.

    A node is abandoned if it could not be removed because its host was unreachable.  Return False
    if `hosts` is empty.
    """
    return bool(hosts) and not any(node.login.host in hosts for node in abandoned_directories())


def _route_by_shape_file(words: list[str], options: Options, runs: list[RemoteRun]) -> Verb | None:
    """Return a handler that forwards the subcommand to the shape file's `controller`, or None."""
    files = options.files if options.verb == "gc" else [getattr(options, "file", PROJECT_FILE)]
    if options.verb == "offers" and options.names:
        first = options.names[0]
        files = [first] if first.lower().endswith(SHAPE_SUFFIXES) or os.sep in first else files
    if options.verb in {"doctor", "offers"} and PROJECT_FILE in {*files} - {*words}:
        # Refuse a `cluster.toml` from an untrusted owner.  The user has not named this file
        # explicitly, and `doctor` and `offers` would create the providers that it declares.
        trusted_opener(os.path.abspath(PROJECT_FILE))
    for file in files:
        host, _, name = _read_controller_keys(file, reads_all=bool(runs))
        if options.verb == "up" and (
            why := controller_conflict_error(host, canonical_path(file), name)
        ):
            raise RequestRefused(why)
        if options.verb == "up" and not options.run:
            _refuse_if_project_moved(canonical_path(file), name, runs)
        if host and files[1:]:
            raise RequestRefused(
                f"{file} names a controller, so it cannot be combined with other files; "
                "run the command for this file alone"
            )
        if host:
            return _handler(commands.of_file, words, file, runs)
    return None


def _refuse_if_project_moved(file: str, name: str, runs: list[RemoteRun]) -> None:
    """Raise RequestRefused if the project's directory has moved since its remote run began.

    The remote host identifies a project by its path, so it would see a different project.
    """
    for run in (run for run in runs if run.is_open and run.file and name in run.names):
        if file not in run.applied and not any(map(os.path.exists, (run.file, *run.applied))):
            raise RequestRefused(
                f"run {name} on {run.host} was started from {run.file}, which no longer exists on "
                "this machine; move the project back, or use `wait` or `down` with "
                f"`-r {shlex.quote(name)}`, which download the outputs to the old path"
            )


def _read_controller_keys(
    file: str, *, reads_all: bool = False, opener: Callable[[str, int], int] | None = None
) -> tuple[str, str, str]:
    """Read the settings (`controller`, `controller_python`, `name`) from a shape file, without
    validating the file.

    Missing or invalid values are returned as "".  To save time, the file is parsed only if it
    contains the word "controller".  Pass `reads_all=True` to get the name from other files too.
    """
    with suppress(OSError, ValueError):
        is_read = os.path.isfile(file) and (
            reads_all or b"controller" in read_limited(file, SHAPE_BYTES_MAX)
        )
        if is_read and isinstance(tree := read_document(file, opener).tree, dict):
            keys = map(tree.get, ("controller", "controller_python", "name"))
            host, python, name = (value if isinstance(value, str) else "" for value in keys)
            return host, python, name
    return "", "", ""


class _RunSelectionHints(NamedTuple):
    """The arguments and directories from which to work out which run the user means."""

    verb: str | None
    name: str | None
    """The value of `--run`, or else the first argument if that names a remote run."""
    first_word: str
    """The first argument if it is in the place of a run's name, or else ""."""
    here: Path | None
    project: Path | None
    """The nearest project file, such as `cluster.toml`."""


def _candidate_runs(options: Options, runs: list[RemoteRun]) -> list[RemoteRun]:
    """Return the remote runs that the user's subcommand could be meant for, or an empty list if it
    should run locally.

    `runs` holds this machine's records of remote runs.  If several match, they must be on the same
    controller host, which then picks one.
    """
    clues = _run_selection_hints(options, runs)
    if not clues.name and clues.verb != "apply" and may_be_shape_file(clues.first_word):
        file = canonical_path(clues.first_word)
        if file != str(clues.project) or not _read_controller_keys(file)[0]:
            # Run the subcommand locally.  If this shape file belonged to a known remote run, its
            # name in the arguments would already have been replaced by the run's name.
            return []
    recorded = _matching_recorded_runs(clues, runs)
    declared = _remote_run_from_shape_file(clues, recorded, runs)
    matches = [declared] if declared else recorded
    if not matches:
        return []
    if len({run.host for run in matches}) > 1:
        raise _ambiguous_run_error(matches)
    if _user_means_local_run(clues.name or clues.first_word, clues.name, matches, clues.project):
        return []
    if declared:
        _require_trusted_shape_file(declared)
    return matches


def _run_selection_hints(options: Options, runs: list[RemoteRun]) -> _RunSelectionHints:
    """Collect the arguments and directories that show which run the user means."""
    may_begin_with_name = options.verb not in {"cp", "dashboard"}
    word = options.names[0] if may_begin_with_name and options.names else ""
    return _RunSelectionHints(
        options.verb, _run_name_from_arguments(word, options, runs), word, *cwd_and_project_file()
    )


def _run_name_from_arguments(
    first_word: str, options: Options, runs: list[RemoteRun]
) -> str | None:
    """Return the run name given with `--run` or as the first argument, or None."""
    if options.run:
        return options.run
    if not (first_word and any(run.matches_name(first_word) for run in runs)):
        return None
    return None if _names_node_or_group(first_word, options) else first_word


def _matching_recorded_runs(clues: _RunSelectionHints, runs: list[RemoteRun]) -> list[RemoteRun]:
    """Return the remote runs with the name that the user gave, or else of the current folder.

    Runs that are over are left out.  If all matches are over, the latest one is returned.
    """
    if clues.name:
        matches = [run for run in runs if run.matches_name(clues.name)]
    else:
        matches = _default_remote_runs(runs, clues.here, clues.project)
    return [run for run in matches if run.is_open] or matches[:1]


def _remote_run_from_shape_file(
    clues: _RunSelectionHints, recorded: list[RemoteRun], runs: list[RemoteRun]
) -> RemoteRun | None:
    """Return the remote run that the current project's shape file describes, or None.

    `recorded` holds the saved `runs` that match the command line.  Return None if one of those is
    the better match.  Raises RequestRefused if the project has moved since its run began.
    """
    is_settled = bool(recorded) and (recorded[0].is_open or bool(clues.name))
    if is_settled or not clues.project:
        return None
    file = str(clues.project)
    host, python, name = _read_controller_keys(file)
    if not host:
        return None
    if not clues.name and clues.verb != "apply":
        _refuse_if_project_moved(file, name, runs)
    if clues.name not in {None, name}:
        return None
    if recorded and recorded[0].host == host:
        return None
    return RemoteRun(host, python, file, names=(name,) if name else ())


def _require_trusted_shape_file(run: RemoteRun) -> None:
    """Raise RequestRefused unless the run's shape file has a trusted owner.

    The file must also still name the controller and the Python interpreter that `run` has.
    """
    host, python, _ = _read_controller_keys(run.file, opener=trusted_opener(run.file))
    if (host, python) != (run.host, run.python):
        raise RequestRefused(f"{run.file} changed while it was being read; try again")


def _names_node_or_group(word: str, options: Options) -> bool:
    """Return whether the argument `word` should be read as a node or group name, even though a
    remote run has that name.

    It should if the subcommand would otherwise lack a node, as in `exec WORD`, or if the current
    directory's local run has such a node or group.
    """
    if options.verb in {"exec", "port-forward"} and not options.names[1:]:
        return True
    if options.verb in {"wait", "down", "fetch"} or not _has_local_runs("runs"):
        return False
    nodes = (
        node
        for folder in matching_runs(active_run_folders(), None)
        for node in StoredSource(folder).last_status().nodes
    )
    return any(word in {node.node, node.group} for node in nodes)


def _has_local_runs(*kinds: str) -> bool:
    """Return whether any of these folders in the state directory, such as "runs", holds a run."""
    return any(any((default_state_dir() / kind).glob("[0-9]*")) for kind in kinds)


def _default_remote_runs(
    runs: list[RemoteRun], here: Path | None, project: Path | None
) -> list[RemoteRun]:
    """Return the remote runs that a subcommand applies to when the user names no run.

    As for local runs, the choice depends on the current directory `here`, and on `project`, the
    nearest project file such as `cluster.toml`.
    """
    folders = {here, project and project.parent}
    rules: list[Callable[[RemoteRun], bool]] = [
        lambda run: run.has_shape_file(str(project)) and run.is_open,
        lambda run: bool(run.file) and bool({Path(run.file).parent, Path(run.directory)} & folders),
        lambda run: not project and Path(run.directory) == here,
        lambda run: bool(here and not project and run.file) and run.is_open,
    ]
    for rule in rules:
        if matches := [*filter(rule, runs)]:
            return matches
    return []


def _user_means_local_run(
    first: str, name: str | None, remote: list[RemoteRun], project: Path | None
) -> bool:
    """Return whether the user means a local run, although the `remote` runs also match.

    `name` is the run name that the user gave, if any.  `first` is that name or, failing that, the
    first positional argument, which might name a local run.  `project` is the current project's
    shape file.

    Raises RequestRefused if a local and a remote run fit equally well.
    """
    run = remote[0]
    folders = run.directory, os.path.dirname(run.file)
    is_stray = not (name or project) and os.getcwd() not in folders
    is_exact = name is not None and name not in run.names
    may_have_ended = is_exact or is_stray or not run.is_open
    if not _has_local_runs("runs", *["ended-runs"] * may_have_ended):
        return False
    if is_exact:
        return bool(selection.matching_runs(ended_runs(), name))
    live = active_run_folders()
    if first and any(selection.matches_run_name_or_id(folder, first) for folder in live):
        return True
    local = [] if name else selection.matching_runs(live, None)
    # `is_stray` means that the remote run belongs to another directory.  In that case, prefer any
    # matching local run, even one that has ended.
    if is_stray:
        return bool(local or selection.matching_runs(ended_runs(), None))
    if not run.is_open:
        ended = selection.matching_runs(ended_runs(), name) if run.saved_at else []
        return bool(local) or any(ended_at(folder) > run.saved_at for folder in ended)
    if not local or run.file == str(project):
        return False
    if project and any(project in folder.origin().files for folder in local):
        return True
    raise _ambiguous_run_error(remote, *map(selection.unique_name_or_id, local))


def _ambiguous_run_error(remote: list[RemoteRun], *local: str) -> RequestRefused:
    names = ", ".join([*(run.name for run in remote), *local])
    return RequestRefused(f"there are several runs; name one with `-r`: {names}")

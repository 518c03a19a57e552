"""Decides whether to forward a subcommand to a controller.

Most subcommands pass through this module, so it imports little.
"""

# ruff: noqa: PLC0415  # see above

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.actors.cli.arguments import Options, Verb
from cluster_reconciler.actors.cli.exit_codes import NOT_RUN
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.controlled import (
    Controlled,
    controlled_runs,
    why_not_at,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name, whereabouts
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.redaction.handed_over import is_controller

_SUFFIXES = (".toml", ".yaml", ".yml", ".json")


def verb_for(words: list[str], options: Options) -> Verb | None:
    """Return a function that forwards the subcommand to the remote host that manages the run.

    Return None if the subcommand should be executed locally.
    """
    if is_controller():
        return None
    try:
        return _remote_handler(words, options, controlled_runs())
    except RequestRefused as refused:
        return partial(report, refused)


def report(error: ControlError, options: Options, output: Output) -> int:
    """Print an error that has kept the subcommand from beginning, and return the exit code."""
    from cluster_reconciler.actors.cli.running.reporting import print_error

    return print_error(error, options, output, NOT_RUN if options.verb == "exec" else None)


def _later(name: str, *arguments: object) -> Verb:
    """Return a subcommand handler that calls the function `name` of the `commands` module.

    The module is imported only when the handler runs, to keep startup fast.
    """

    def run(options: Options, output: Output) -> int:
        from cluster_reconciler.actors.cli.controller import commands

        try:
            return int(getattr(commands, name)(*arguments, options, output))
        except ControlError as error:
            return report(error, options, output)

    return run


def _remote_handler(words: list[str], options: Options, runs: list[Controlled]) -> Verb | None:
    """Return the handler that involves a controller, or None if the subcommand needs none.

    `runs` holds this machine's records of remote runs.  Raises RequestRefused.
    """
    match options.verb:
        case "ps":
            is_remote = options.controller or any(run.is_open for run in runs)
            return _later("ps", runs) if is_remote else None
        case "results" if options.all:  # It reads the records that have come home.
            return None
        case "run":
            return _of_new_job(words, options)
        case "gc":
            return _of_gc(words, options, runs)
        case "up" if options.finish or options.pass_of:
            return None
        case "up" | "doctor" | "offers":
            return _of_files(words, options, runs)
        case _:
            return _of_existing_run(words, options, runs)


def _of_new_job(words: list[str], options: Options) -> Verb | None:
    """Route `run`, which goes to the controller that `-H` names."""
    if options.name and (why := why_not_at(options.controller or "", "", options.name)):
        raise RequestRefused(why)
    return _later("run", words) if options.controller else None


def _of_gc(words: list[str], options: Options, runs: list[Controlled]) -> Verb | None:
    """Route `gc` by the hosts that it is to forget, or else by its shape files."""
    if any(run.host in options.forget for run in runs):
        return _later("forget", runs)
    if not options.files and _lacks_nodes_on(options.forget):
        # The controller of this folder's run may know those hosts, so it is asked.
        options.run = None
        options.names = []
        return _of_existing_run(words, options, runs)
    return _of_files(words, options, runs)


def _of_existing_run(words: list[str], options: Options, runs: list[Controlled]) -> Verb | None:
    """Route a subcommand such as `status`, which goes to where its run is."""
    find = _runs_to_apply_to if options.verb == "apply" else _runs_meant
    meant = find(options, runs)
    if not meant:
        return None
    handler = "of_results" if options.verb in {"results", "logs"} else "of_runs"
    return _later(handler, words, meant)


def _runs_to_apply_to(options: Options, runs: list[Controlled]) -> list[Controlled]:
    """Return the remote runs that `apply` could be meant for, or an empty list if it is local.

    If a shape file is its only argument, that file's own run comes before the current directory's.
    """
    meant = _runs_meant(options, runs)
    file = next((word for word in options.names if word.lower().endswith(_SUFFIXES)), None)
    if file is None:
        return meant
    names_only_file = options.names == [file] and not options.run
    if names_only_file:
        runs_of_file = [run for run in runs if run.file == full_name(file) and run.is_open]
        if runs_of_file:
            return runs_of_file
    if not meant and _keys_in(file)[0]:
        raise RequestRefused(
            f"{file} names a controller, where this machine has started no such run; "
            "a run cannot move, so end it with `down` if it is up here, and use `up -d`"
        )
    return meant


def _lacks_nodes_on(hosts: list[str]) -> bool:
    """Return whether `gc --forget` was given hosts that have no locally recorded leftover nodes.

    Return False if `hosts` is empty.
    """
    from cluster_reconciler.executors.providers.common.abandoned import given_up

    return bool(hosts) and not any(node.login.host in hosts for node in given_up())


def _of_files(words: list[str], options: Options, runs: list[Controlled]) -> Verb | None:
    files = options.files if options.verb == "gc" else [getattr(options, "file", PROJECT_FILE)]
    if options.verb == "offers" and options.names:
        first = options.names[0]
        files = [first] if first.lower().endswith(_SUFFIXES) or os.sep in first else files
    if options.verb in {"doctor", "offers"} and PROJECT_FILE in {*files} - {*words}:
        from cluster_reconciler.actors.control.run_dir.found import admitted

        admitted(os.path.abspath(PROJECT_FILE))  # Both create the file's providers.
    for file in files:
        host, _, name = _keys_in(file, reads_all=bool(runs))
        if options.verb == "up" and (why := why_not_at(host, full_name(file), name)):
            raise RequestRefused(why)
        if options.verb == "up" and not options.run:
            _refuse_if_moved(full_name(file), name, runs)
        if host and files[1:]:
            raise RequestRefused(f"{file} names a controller, which is asked alone; name only it")
        if host:
            return _later("of_file", words, file, runs)
    return None


def _refuse_if_moved(file: str, name: str, runs: list[Controlled]) -> None:
    """Raise RequestRefused if the project's directory has moved since its remote run began.

    The remote host identifies a project by its path, so it would see a different project.
    """
    for run in (run for run in runs if run.is_open and run.file and name in run.names):
        if file not in run.applied and not any(map(os.path.exists, (run.file, *run.applied))):
            raise RequestRefused(
                f"run {name} was started on {run.host} as {run.file}, which is gone; move the "
                f"project back, or use `wait` or `down` with `-r {shlex.quote(name)}`, which "
                "bring the outputs to the old place"
            )


def _keys_in(
    file: str, *, reads_all: bool = False, opener: Callable[[str, int], int] | None = None
) -> tuple[str, str, str]:
    """Read the settings (`controller`, `controller_python`, `name`) from a shape file, without
    validating the file.

    Missing or invalid values are returned as "".  To save time, the file is parsed only if it
    contains the word "controller".  Pass `reads_all=True` to get the name from other files too.
    """
    with suppress(OSError, ValueError):
        if os.path.isfile(file) and (reads_all or b"controller" in Path(file).read_bytes()):
            from cluster_reconciler.actors.shapes.syntax.reading import read_document

            if isinstance(tree := read_document(file, opener).tree, dict):
                keys = map(tree.get, ("controller", "controller_python", "name"))
                host, python, name = (value if isinstance(value, str) else "" for value in keys)
                return host, python, name
    return "", "", ""


class _RunClues(NamedTuple):
    """What the command line and the current directory say about the run that is meant."""

    verb: str | None
    name: str | None
    """The value of `--run`, or else the first argument if that names a remote run."""
    first_word: str
    """The first argument if it is in the place of a run's name, or else ""."""
    here: Path | None
    project: Path | None
    """The nearest project file, such as `cluster.toml`."""


def _runs_meant(options: Options, runs: list[Controlled]) -> list[Controlled]:
    """Return the remote runs that the user's subcommand could be meant for, or an empty list if it
    should run locally.

    `runs` holds this machine's records of remote runs.  If several match, they must be on the same
    controller host, which then picks one.
    """
    clues = _clues_of(options, runs)
    recorded = _recorded_runs(clues, runs)
    declared = _declared_run(clues, recorded, runs)
    matches = [declared] if declared else recorded
    if not matches:
        return []
    if len({run.host for run in matches}) > 1:
        raise _several(matches)
    if _is_local(clues.name or clues.first_word, clues.name, matches, clues.project):
        return []
    if declared:
        _require_trusted(declared)
    return matches


def _clues_of(options: Options, runs: list[Controlled]) -> _RunClues:
    may_begin_with_name = options.verb not in {"cp", "dashboard"}
    word = options.names[0] if may_begin_with_name and options.names else ""
    return _RunClues(options.verb, _run_name(word, options, runs), word, *whereabouts())


def _run_name(first_word: str, options: Options, runs: list[Controlled]) -> str | None:
    if options.run:
        return options.run
    if not (first_word and any(run.is_called(first_word) for run in runs)):
        return None
    return None if _is_of_local_group(first_word, options) else first_word


def _recorded_runs(clues: _RunClues, runs: list[Controlled]) -> list[Controlled]:
    """Return the open records that fit the clues, or else the latest closed one that does."""
    if clues.name:
        matches = [run for run in runs if run.is_called(clues.name)]
    else:
        matches = _of_folder(runs, clues.here, clues.project)
    return [run for run in matches if run.is_open] or matches[:1]


def _declared_run(
    clues: _RunClues, recorded: list[Controlled], runs: list[Controlled]
) -> Controlled | None:
    """Return the remote run that the project file declares, if it fits better than `recorded`.

    `recorded` holds those of `runs` that fit the clues.  Raises RequestRefused if the project has
    moved since its run began.
    """
    is_settled = bool(recorded) and (recorded[0].is_open or bool(clues.name))
    if is_settled or not clues.project:
        return None
    file = str(clues.project)
    host, python, name = _keys_in(file)
    if not host:
        return None
    if not clues.name and clues.verb != "apply":
        _refuse_if_moved(file, name, runs)
    if clues.name not in {None, name}:
        return None
    if recorded and recorded[0].host == host:
        return None
    return Controlled(host, python, file, names=(name,) if name else ())


def _require_trusted(run: Controlled) -> None:
    """Raise RequestRefused unless a trusted shape file names this controller and its Python."""
    from cluster_reconciler.actors.control.run_dir.found import admitted

    host, python, _ = _keys_in(run.file, opener=admitted(run.file))
    if (host, python) != (run.host, run.python):
        raise RequestRefused(f"{run.file} has changed while it was read; try again")


def _is_of_local_group(word: str, options: Options) -> bool:
    """Return whether the argument `word` should be read as a node or group name, even though a
    remote run has that name.

    It should if the subcommand would otherwise lack a node, as in `exec WORD`, or if the current
    directory's local run has such a node or group.
    """
    if options.verb in {"exec", "port-forward"} and not options.names[1:]:
        return True
    if options.verb in {"wait", "down", "fetch"} or not _has_local("runs"):
        return False
    from cluster_reconciler.actors.control.client.selection import candidates
    from cluster_reconciler.actors.control.run_dir.folder import run_folders
    from cluster_reconciler.actors.control.run_dir.stored import StoredSource

    nodes = (
        node
        for folder in candidates(run_folders(), None)
        for node in StoredSource(folder).last_status().nodes
    )
    return any(word in {node.node, node.group} for node in nodes)


def _has_local(*kinds: str) -> bool:
    return any(any((default_state_dir() / kind).glob("[0-9]*")) for kind in kinds)


def _of_folder(runs: list[Controlled], here: Path | None, project: Path | None) -> list[Controlled]:
    """Return the remote runs that a subcommand applies to when the user names no run.

    As for local runs, the choice depends on the current directory `here`, and on `project`, the
    nearest project file such as `cluster.toml`.
    """
    folders = {here, project and project.parent}
    rules: list[Callable[[Controlled], bool]] = [
        lambda run: run.is_of(str(project)) and run.is_open,
        lambda run: bool(run.file) and bool({Path(run.file).parent, Path(run.directory)} & folders),
        lambda run: not project and Path(run.directory) == here,
        lambda run: bool(here and not project and run.file) and run.is_open,
    ]
    for rule in rules:
        if matches := [*filter(rule, runs)]:
            return matches
    return []


def _is_local(first: str, name: str | None, remote: list[Controlled], project: Path | None) -> bool:
    """Decide whether the user means a local run, given that the `remote` runs match the command
    line.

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
    if not _has_local("runs", *["ended-runs"] * may_have_ended):
        return False
    from cluster_reconciler.actors.control.client import selection
    from cluster_reconciler.actors.control.run_dir.archive import ended_at, ended_runs
    from cluster_reconciler.actors.control.run_dir.folder import run_folders

    if is_exact:
        return bool(selection.candidates(ended_runs(), name))
    live = run_folders()
    if first and any(selection.is_called(folder, first) for folder in live):
        return True
    local = [] if name else selection.candidates(live, None)
    if is_stray:  # Only a directory that has never had a run gets the only one.
        return bool(local or selection.candidates(ended_runs(), None))
    if not run.is_open:
        ended = selection.candidates(ended_runs(), name) if run.saved_at else []
        return bool(local) or any(ended_at(folder) > run.saved_at for folder in ended)
    if not local or run.file == str(project):
        return False
    if project and any(project in folder.origin().files for folder in local):
        return True
    raise _several(remote, *map(selection.unique_name, local))


def _several(remote: list[Controlled], *local: str) -> RequestRefused:
    names = ", ".join([*(run.name for run in remote), *local])
    return RequestRefused(f"there are several runs; name one with `-r`: {names}")

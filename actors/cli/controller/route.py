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
        return _work(words, options, controlled_runs())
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


def _work(words: list[str], options: Options, runs: list[Controlled]) -> Verb | None:
    if options.verb == "ps":
        is_remote = options.controller or any(run.is_open for run in runs)
        return _later("ps", runs) if is_remote else None
    if options.verb == "results" and options.all:  # It reads the records that have come home.
        return None
    if options.verb == "run":
        if options.name and (why := why_not_at(options.controller or "", "", options.name)):
            raise RequestRefused(why)
        return _later("run", words) if options.controller else None
    if options.verb == "gc" and {*options.forget} & {run.host for run in runs}:
        return _later("forget", runs)
    if options.verb == "gc" and not options.files and _lacks_nodes_on(options.forget):
        options.run, options.names = None, []  # So the controller of this folder's run is asked.
    if "run" in options and options.verb != "up":
        chosen = _chosen(options, runs)
        names = options.names if options.verb == "apply" else []
        files = [word for word in names if word.lower().endswith(_SUFFIXES)]
        if files and not options.run and len(options.names) == 1:
            runs_of_file = [run for run in runs if run.file == full_name(files[0]) and run.is_open]
            chosen = runs_of_file or chosen
        if not chosen and files and _keys_in(files[0])[0]:
            raise RequestRefused(
                f"{files[0]} names a controller, where this machine has started no such run; "
                "a run cannot move, so end it with `down` if it is up here, and use `up -d`"
            )
        handler = "of_results" if options.verb in {"results", "logs"} else "of_runs"
        return _later(handler, words, chosen) if chosen else None
    if options.verb == "up" and (options.finish or options.pass_of):
        return None
    return _of_files(words, options, runs)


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


def _chosen(options: Options, runs: list[Controlled]) -> list[Controlled]:
    """Return the remote runs that the user's subcommand could be meant for, or an empty list if it
    should run locally.

    `runs` holds this machine's records of remote runs.  If several match, they must be on the same
    controller host, which then picks one.
    """
    words = options.names if options.verb not in {"cp", "dashboard"} else []
    name = options.run or next((w for w in words[:1] if any(r.is_called(w) for r in runs)), None)
    if name and not options.run and _is_of_local_group(name, options):
        name = None
    here, project = whereabouts()
    matches = (
        [run for run in runs if run.is_called(name)] if name else _of_folder(runs, here, project)
    )
    matches = [run for run in matches if run.is_open] or matches[:1]
    declared = None
    if project and not (matches and matches[0].is_open) and not (name and matches):
        host, python, declared_name = _keys_in(str(project))
        if host and not name and options.verb != "apply":
            _refuse_if_moved(str(project), declared_name, runs)
        if host and name in {None, declared_name} and not (matches and matches[0].host == host):
            names = (declared_name,) * bool(declared_name)
            declared = Controlled(host, python, str(project), names=names)
            matches = [declared]
    if len({run.host for run in matches}) > 1:
        raise _several(matches)
    first = name or "".join(words[:1])
    if not matches or _is_local(first, name, matches, project):
        return []
    if declared:
        _require_trusted(declared)
    return matches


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

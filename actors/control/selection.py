"""Chooses the run that a command means, and writes commands that choose a given run.

A directory with a `cluster.toml` is a project.  Inside it, a run of another project is chosen only
by its name.  Outside of projects, the only run is chosen.
"""

import os
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.archive import ended_runs, id_of
from cluster_reconciler.actors.control.errors import NotUp, RequestRefused
from cluster_reconciler.actors.control.folder import Origin, RunFolder, run_folders


def current_directory() -> Path | None:
    """None if it was removed."""
    try:
        return Path.cwd()
    except OSError:
        return None


def current_project() -> Path | None:
    """The current directory, or the nearest one above it, that has a `cluster.toml`."""
    here = current_directory()
    upwards = (here, *here.parents) if here else ()
    return next((each for each in upwards if os.path.lexists(each / PROJECT_FILE)), None)


def is_called(folder: RunFolder, name: str) -> bool:
    """By its name, its id or its number."""
    key = id_of(folder)
    return bool(name) and name in {folder.origin().name, key, key.rpartition("-")[0]}


def local_runs(folders: Sequence[RunFolder]) -> list[RunFolder]:
    """Those that belong to the current directory, or else to its project.  The run of a
    `cluster.toml` goes before the runs of other files beside it."""
    origins = [(folder, folder.origin()) for folder in folders]
    here, project = current_directory(), current_project()
    rules: list[Callable[[Origin], bool]] = [
        lambda run: here is not None and here / PROJECT_FILE in run.files,
        lambda run: here in ({file.parent for file in run.files} or run.directories),
    ]
    if project is not None:
        rules += [
            lambda run: project / PROJECT_FILE in run.files,
            lambda run: not run.directories.isdisjoint({here, project}),
        ]
    matches = ([folder for folder, origin in origins if rule(origin)] for rule in rules)
    return next(filter(None, matches), [])


def _candidates(folders: Sequence[RunFolder], name: str | None) -> list[RunFolder]:
    if name is not None:
        return [folder for folder in folders if is_called(folder, name)]
    return local_runs(folders) or ([] if current_project() else [*folders])


def find_run(name: str | None, *, ended: bool = False) -> RunFolder:
    """The run of this name, or that of the current directory.  `ended`: if there is none, the
    latest such run that has ended.  Raises RequestRefused."""
    folders = run_folders()
    found = _candidates(folders, name)
    if len(found) == 1:
        return found[0]
    if found:
        raise RequestRefused(f"there are several runs; name one with `-r`: {_listed(found)}")
    past = _candidates(ended_runs(), name)
    if ended and past:
        return (local_runs(past) or past)[0]
    if name is not None:
        cause = f"there is no run {name}"
    elif project := current_project():
        start = ["up", "-d", *[str(project / PROJECT_FILE)] * (project != current_directory())]
        cause = f"there is no run of this project: {project / PROJECT_FILE} is not up"
        cause += f"; `{shlex.join(start)}` starts it"
    else:
        cause = "there is no run on this machine; `up -d FILE` starts one"
    if past:
        logs = shlex.join(["logs", *(_naming(name) if name else ())])
        cause += f"\n`{logs}` shows the output of the last run"
    if folders:
        cause += f"\nto choose another run, name it with `-r`: {_listed(folders)}"
    raise (NotUp if name is None or not folders else RequestRefused)(cause)


def hint(folder: RunFolder, verb: str, *words: str, anywhere: bool = False) -> str:
    """A command for this run, in backticks, that works in the current directory.  `anywhere`: for a
    reader whose directory is not known."""
    chosen = [] if anywhere else _candidates(run_folders(), None)
    is_chosen = [each.path for each in chosen] == [folder.path]
    run = [] if is_chosen else _naming(unique_name(folder))
    ends_options = ["--"] * any(word.startswith("-") for word in words)
    return f"`{shlex.join([*verb.split(), *run, *ends_options, *words])}`"


def start_hint(folder: RunFolder) -> str:
    """The command that gives this run a new reconciler."""
    origin = folder.origin()
    return f"`up -d {shlex.quote(origin.first_file or origin.file or 'FILE')}`"


def unique_name(folder: RunFolder) -> str:
    """Its name, or its id if another run is called the same."""
    name = folder.info().name
    is_shared = any(is_called(f, name) and f.path != folder.path for f in run_folders())
    return id_of(folder) if is_shared or not name.isprintable() else name


def _naming(name: str) -> list[str]:
    return [f"--run={name}"] if name.startswith("-") else ["-r", name]


def _listed(folders: Sequence[RunFolder]) -> str:
    places = ((folder, folder.origin()) for folder in folders)
    return ", ".join(
        f"{shlex.quote(unique_name(folder))} ({origin.file or origin.directory or folder.path})"
        for folder, origin in places
    )

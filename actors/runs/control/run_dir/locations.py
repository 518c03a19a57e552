"""Gathers what a run's shape file and the state directory say about the place of its results.

The shape file is parsed but not loaded, because loading is slow and imports plug-ins.
"""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.finder import RunLocation
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.homes import absolute_path, record_folders_by_group
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.controlled import runs_on_controllers
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    RunRecord,
    active_run_folders,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import SHAPE_SUFFIXES, parse_shape_text
from cluster_reconciler.executors.origins import OUTPUTS_TO, names_in
from cluster_reconciler.executors.support.file_limits import SHAPE_BYTES_MAX, read_limited
lazy from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file

_SHARED = "CLUSTER_RECONCILER_SHARED_OUTPUTS"
"""On a controller, passes `RunLocation.shared` to the reconciler that a connection starts."""


def locate_run(
    project: str, run: str, file: str, named: Mapping[str, str], *, is_named: bool = True
) -> RunLocation:
    """Return the location of the project's run, with the notes of its active and last starts.

    `file` is the name of its shape file, and `named` has the folder of each group.
    """
    notes: list[StartRecord] = []
    for folders in ended_runs(), active_run_folders():
        starts = (read_start_record(f.store) for f in _folders_of_run(folders, run, project))
        # Runs without a name share a number, and only their shape files tell them apart.
        notes += islice((s for s in starts if s and (is_named or s.file == file)), 1)
    remote = (past for past in runs_on_controllers() if (past.name, past.project) == (run, project))
    fetched_to = (home for past in remote for home in past.outputs)
    return RunLocation(
        project=project,
        run=run,
        is_named=is_named,
        file=file,
        named=named,
        notes=notes,
        shared=[*json.loads(os.environ.get(_SHARED, "[]")), *fetched_to],
    )


def locate_start(start: StartRecord, project: str, *, is_noted: bool) -> RunLocation:
    """Return the location of a start's run.  `is_noted` says that `start` is the run's note."""
    named = named_folders(project, start.file, start.outputs_to)
    if not is_noted:
        return locate_run(project, start.run, start.file, named, is_named=start.is_named)
    return replace(RunLocation.of(start), project=project, named=named)


def share_folders(homes: Sequence[str]) -> None:
    """Let the run that this process starts own the folders which the user's computer has sent."""
    os.environ[_SHARED] = json.dumps(homes)


def last_ended_run(name: str, project: str) -> RunFolder | None:
    """Return the archived folder of the project's latest ended run with this name, or None."""
    return next(_folders_of_run(ended_runs(), name, project), None)


def project_folder_of(run: RunRecord) -> str:
    """Return the folder of the run's shape file, or that in which `run` was called."""
    return run.directory if run.is_command else os.path.dirname(run.file)


def _folders_of_run(folders: Sequence[RunFolder], name: str, project: str) -> Iterator[RunFolder]:
    for folder in folders:
        run = folder.record()
        if run and (run.label, project_folder_of(run)) == (name, project):
            yield folder


def named_folders(project: str, file: str, recorded: Mapping[str, str]) -> dict[str, str]:
    """Return the folder that the project's shape `file` now gives each group with outputs.

    `recorded` has each group's `outputs_to` in an earlier start.  It says which groups have
    outputs, and answers for a run without a shape file.  An unreadable file names no folder.
    """
    paths = dict(recorded)
    if file:
        if (text := _read_small_file(Path(project, file))) is None:
            return {}
        written = _written_folders(text, Path(project, file))
        paths = {name: old and OUTPUTS_TO for name, old in recorded.items()} | written
    if not any(paths.values()):
        return {}
    # Keep the recorded spelling of a folder, which may go through a link to the project.
    before = (absolute_path(path, project) for path in recorded.values() if path)
    spellings = {os.path.realpath(home): home for home in before}
    homes = record_folders_by_group(paths, project)
    return {group: spellings.get(os.path.realpath(home), home) for group, home in homes.items()}


def folders_named_in(directory: str) -> Iterator[str]:
    """Yield each `outputs_to` of the shape files in this directory."""
    for name in names_in(directory):
        file = Path(directory, name)
        if name.endswith(SHAPE_SUFFIXES) and (text := _read_small_file(file)):
            yield from _written_folders(text, file).values()


def _read_small_file(file: Path) -> bytes | None:
    with suppress(OSError, ValueError):
        return read_limited(file, SHAPE_BYTES_MAX)
    return None


def _written_folders(text: bytes, file: Path) -> dict[str, str]:
    """Return the absolute `outputs_to` of each group that sets this key in the shape file."""
    if b"outputs_to" not in text:
        return {}
    return {
        name: os.path.normpath(resolve_from_shape_file(str(file), path))
        for name, path in _written_paths(text, file.suffix).items()
    }


@lru_cache(maxsize=8)
def _written_paths(text: bytes, suffix: str) -> dict[str, str]:
    groups = _value_at(parse_shape_text(text, suffix), "groups")
    if isinstance(groups, list):
        groups = {str(_value_at(group, "group_id")): group for group in groups}
    paths = {
        str(name): _value_at(group, "outputs_to")
        or _value_at(group, "boot", "lifecycle", "outputs_to")
        for name, group in (groups.items() if isinstance(groups, dict) else ())
    }
    return {name: path for name, path in paths.items() if isinstance(path, str) and _is_path(path)}


def _is_path(text: str) -> bool:
    with suppress(UnicodeError):
        return bool(text) and b"\0" not in os.fsencode(text)
    return False


def _value_at(tree: object, *keys: str) -> object:
    """Return the value below these keys of nested tables, or None."""
    for key in keys:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree

"""Finds the stored run that a shape file belongs to, and where that run's machines are."""

import json
import os
import shlex
from collections.abc import Iterable
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.client import selection
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    RunRecord,
    active_run_folders,
    folders_with_id,
    runs_dir,
)
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path, project_root_of
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource, as_folder
from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.shape_files.syntax.reading import Opener
from cluster_reconciler.executors.kinds import DEFAULT, VARIABLES, kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.messages import NEXT_GENERATION, ProviderKind
from cluster_reconciler.messages.unedited import is_unedited

_NOT_STORED = {"resolved_jobs", "allow", "hazards"}
"""The fields of `LoadedShape` that concern only one start, and are no part of `run.json`."""
_NOT_COMPARED = {"file", "elsewhere", "unlisted", "default_kinds", "inherits_env"}
"""The stored fields of `LoadedShape` that may differ without an edit of what the run does."""


def run_folder_of_file(loaded: LoadedShape) -> RunFolder:
    """Return the folder of this file's run, which may not exist yet.  Raises ProviderError."""
    run_id = loaded.shape.run_id
    places = machine_locations(loaded)
    file = canonical_path(loaded.file)
    stored = [(f, r) for f in active_run_folders() if (r := f.record()) and r.run_id == run_id]
    matches = [folder for folder, record in stored if {*places} & {*record.places}]
    matches += [
        f for f, r in stored if (r.background or r.nodes_outlive_reconciler) and file in r.files
    ]
    # Also match a run that this file started with a different `--provider`.  Its machines may be in
    # other locations (`places`), but treating it as another run would start the jobs twice.
    matches += [
        f for f, r in stored if r.default_provider != loaded.default_provider and file in r.files
    ]
    # Also match a run with this id that a newer release has saved.  Its record is unreadable, so it
    # may well belong to this file.
    unread = (folder for folder in folders_with_id(run_id) if not folder.record())
    matches += [folder for folder in unread if folder.newer_format_error()]
    key = sha256(ascii(places).encode()).hexdigest()[:6]
    return matches[0] if matches else RunFolder(runs_dir() / f"{run_id}-{key}")


def _stored_run_of(file: str, opener: Opener | None = None) -> RunFolder | None:
    """Return the folder of the existing run with the name or run id that this shape file declares,
    or None.
    """
    if not active_run_folders():
        return None
    loaded = load_shape_with_provider(file, advises=False, opener=opener).loaded
    if loaded is None:
        return None
    folder = run_folder_of_file(loaded)
    return folder if folder.path.exists() else None


def project_may_have_active_run() -> bool:
    """Return whether an active run whose shape file is gone might belong to the current project."""
    project = selection.current_project_file()
    try:
        folder = _stored_run_of(str(project), trusted_opener(str(project))) if project else None
    except RequestRefused:
        # Ignore a project whose shape file is not trusted, since it may not be this user's.
        return False
    return folder is not None and not any(map(os.path.exists, folder.origin().files))


def run_to_apply(file: str) -> RunFolder:
    """Return the run that `apply FILE` changes when no run is named.  Raises RequestRefused."""
    file_run = _stored_run_of(file)
    folder = file_run or as_folder(selection.find_run(None))
    if not is_of_another_project(file, folder, applies=True):
        return folder
    if file_run is not None:
        raise RequestRefused(selection.shape_file_conflict_message(folder, file))
    faults = "\n".join(map(str, load_shape_with_provider(file, advises=False).faults))
    cause = f"{file} is not up; `up -d {shlex.quote(file)}` starts it"
    past = (run for run in ended_runs() if Path(canonical_path(file)) in run.origin().files)
    last = next(past, None)
    if last and (way := selection.resume_advice(last)):
        cause += f"\na plain `up` runs all jobs again; {way}"
    raise RequestRefused(faults or cause)


def is_unrelated_run(loaded: LoadedShape, record: RunRecord) -> bool:
    """Return whether the saved run `record` is unrelated to the shape file `loaded`.

    They are related if they have the same run name, or if the run has used a shape file at this
    path.
    """
    has_its_name = bool(loaded.name) and loaded.name == record.name
    return not has_its_name and canonical_path(loaded.file) not in record.files


def is_of_another_project(file: str, folder: RunFolder, *, applies: bool = False) -> bool:
    """Return whether the shape file `file` is from a different project than the run in `folder`.

    This goes by location, because a copy of a project has the same run name.  A file counts as the
    same project if it is in the directory of the run's shape file.  For the `apply` subcommand
    (`applies=True`), anywhere inside the run's project is enough.
    """
    origin = folder.origin()
    path = Path(canonical_path(file))
    parents = {run_file.parent for run_file in origin.files}
    if not origin.own_file or path.parent in parents:
        return False
    if not origin.owner and os.path.islink(os.path.dirname(os.path.abspath(file))):
        # A run without an `owner` was saved by version 0.2.0, which did not record paths through
        # symlinks.  There is nothing to compare this symlinked path with, so assume the same
        # project.
        return False
    if not applies:
        return True
    if (project := project_root_of(path.parent)) is not None:
        return project not in map(project_root_of, parents)
    if selection.current_project_file() is not None:
        return not selection.runs_of_cwd_or_project([folder])
    here = selection.current_directory()
    return here is None or here not in parents or not path.is_relative_to(here)


def renamed_run_warnings(loaded: LoadedShape) -> list[str]:
    """Return a warning for each active run that was started from this shape file when the file had
    a different `name`, `run_id` or `owner`.
    """
    path = Path(canonical_path(loaded.file))
    file_runs = (folder for folder in active_run_folders() if path in folder.origin().files)
    return [
        f"this file is also up as run {run.name}, whose nodes stay: another `name`, `run_id` or "
        f"`owner` makes another run; {selection.hint(folder, 'down', anywhere=True)} ends the "
        "earlier one"
        for folder in file_runs
        if (run := StoredSource(folder).info()).run_id != loaded.shape.run_id
    ]


def why_run_id_conflicts(loaded: LoadedShape, folder: RunFolder, named: str | None) -> str | None:
    """Return a refusal if starting the shape file `loaded` would take over an unrelated run that
    has the same id, or else None.

    `folder` is the state folder that the start would use.  `named` is the value of `--run`, with
    which the user can ask for such a takeover on purpose.
    """
    if why := folder.newer_format_error():
        return why
    for other in folders_with_id(loaded.shape.run_id):
        # A run without a shape file may have machines at any provider, so its id always conflicts.
        if (record := other.record()) and not record.file:
            return selection.id_taken_message(other, "give this file a `name` of its own")
    if named is not None:
        if named != loaded.name and not selection.matches_run_name_or_id(folder, named):
            declared = loaded.name or loaded.shape.run_id
            return f"{loaded.file} describes run {declared}, not {named}; check `--run`"
        return None
    record = folder.record()
    is_kept = folder.pid() is not None and not folder.holds_lock
    has_nodes = record is None or record.may_have_nodes or is_kept
    files = [file for file in folder.origin().files if os.path.exists(file)]
    # A run without nodes still reserves its id while its shape file exists.  The exception is a
    # file that has no `name` and belongs to no project, because all such files share run id 1.
    is_claimed = any(loaded.name or project_root_of(file.parent) for file in files)
    is_abandoned = not has_nodes and not is_claimed
    belongs_to_other = is_of_another_project(loaded.file, folder) and not is_abandoned
    if belongs_to_other or (record is not None and has_nodes and is_unrelated_run(loaded, record)):
        return selection.shape_file_conflict_message(folder, loaded.file)
    return None


def normalize_for_storage(loaded: LoadedShape) -> LoadedShape:
    """Normalize a loaded shape file for storing: make its path absolute, and drop parsing details
    such as line numbers and warnings.
    """
    return replace(
        loaded, file=canonical_path(loaded.file), groups=(), run_id_line=None, warnings=()
    )


def stored_shape_file(record: RunRecord | None, file: str | None = None) -> LoadedShape | None:
    """Return the copy of the shape file `file` that is saved in the run's record, or None if either
    is missing or unreadable.

    The default is the file that was applied last.
    """
    if record is None:
        return None
    content = record.files.get(file or record.file)
    try:
        loaded = msgspec.convert(content, LoadedShape, dec_hook=ProviderEntry.from_stored)
    except msgspec.ValidationError:
        return None
    if not loaded.file:
        return loaded
    # The services of a file that 0.11.0 has stored roll by default too.
    groups = tuple(group.with_default_pace() for group in loaded.shape.groups)
    return replace(loaded, shape=replace(loaded.shape, groups=groups))


def config_from_run_record(record: RunRecord) -> LoadedShape | None:
    """Rebuild a run's configuration from its saved record.  Return None if the record is damaged.

    The provider settings are those that the run's machines were created with, even if the shape
    file was changed later.
    """
    try:
        providers = msgspec.convert(
            record.providers, dict[ProviderKind, ProviderEntry], dec_hook=ProviderEntry.from_stored
        )
    except msgspec.ValidationError:
        return None
    loaded = stored_shape_file(record)
    return replace(loaded, providers=providers, file=record.first_file) if loaded else None


def to_json_without_webhook_urls(value: object) -> dict[str, Any]:
    """Convert a value to JSON data for `run.json`, leaving out webhook URLs."""
    if isinstance(value, LoadedShape):
        value = replace(value, notify=tuple(target.redacted_copy() for target in value.notify))
        data = msgspec.to_builtins(value, enc_hook=ProviderEntry.to_stored)
        return {key: item for key, item in data.items() if key not in _NOT_STORED}
    return dict(msgspec.to_builtins(value, enc_hook=ProviderEntry.to_stored))


def is_stored_unedited(record: RunRecord | None, loaded: LoadedShape) -> bool:
    """Return whether the run has been given this shape file before, with its present content."""
    stored = (stored_shape_file(record, file) for file in (record.files if record else ()))
    return any(file is not None and is_unedited_file(file, loaded) for file in stored)


def is_unedited_file(stored: LoadedShape, given: LoadedShape) -> bool:
    """Return whether `given` has the groups and the settings of `stored`, at whatever path."""
    if not is_unedited(stored.shape.groups, given.shape.groups):
        return False
    return _run_settings(stored.for_comparison_with(given)) == _run_settings(given)


def _run_settings(loaded: LoadedShape) -> object:
    """Return what `run.json` stores of a shape file, without its groups, path and generation."""
    shape = replace(loaded.shape, groups=(), generation=NEXT_GENERATION)
    data = to_json_without_webhook_urls(replace(normalize_for_storage(loaded), shape=shape))
    return json.loads(json.dumps({key: data[key] for key in data.keys() - _NOT_COMPARED}))


def has_other_provider_option(loaded: LoadedShape, folder: RunFolder) -> bool:
    """Return whether the run in `folder` has another `--provider` than the file was loaded with."""
    return (loaded.default_provider or DEFAULT) != (folder.origin().default_provider or DEFAULT)


def machine_locations(loaded: LoadedShape) -> tuple[str, ...]:
    """Return the sorted locations where the shape file's providers keep their machines.

    A location is a string such as a directory path.  It tells apart runs that have the same run id.
    """
    return tuple(sorted(entry.location_id(name) for name, entry in loaded.providers.items()))


def pod_output_lifetimes(loaded: LoadedShape) -> dict[str, timedelta]:
    """Return, by group, how long a Kubernetes pod without a reconciler keeps its output files.

    The time counts from when the pod stops its command.  Groups without outputs are left out.
    """
    pods = {name for name, entry in loaded.providers.items() if kind_of(entry.kind).is_ephemeral}
    return {
        group.group_id: lifecycle.fetch_timeout
        for group in loaded.shape.on_each_provider()
        if group.provider in pods and (lifecycle := group.boot.lifecycle) and lifecycle.outputs
    }


def connection_variables() -> dict[str, str]:
    """Return the environment variables that say where providers connect, such as `DOCKER_HOST`."""
    names = (name for of_kind in VARIABLES.values() for name in of_kind)
    return {name: os.environ[name] for name in names if name in os.environ}


def set_connection_variables(variables: dict[str, str], names: Iterable[str]) -> None:
    """Set each environment variable in `names` to its value in `variables`, or unset it if absent.

    This restores settings such as `DOCKER_HOST`, so that providers connect to where the run's
    machines are.
    """
    for name in names:
        if name in variables:
            os.environ[name] = variables[name]
        else:
            os.environ.pop(name, None)


def restore_connection_variables(loaded: LoadedShape, stored: dict[str, str]) -> None:
    """Restore environment variables such as `DOCKER_HOST` to the values that a run started with, so
    that its providers find its machines again.

    Every variable in `stored` is set, even if no built-in provider of the run reads it, because a
    plug-in might.
    """
    used = {entry.kind for entry in loaded.providers.values()}
    kinds = (kind for kind in VARIABLES if kind in used or not kind_of(kind).rents)
    set_connection_variables(
        stored, {*stored, *(name for kind in kinds for name in VARIABLES[kind])}
    )

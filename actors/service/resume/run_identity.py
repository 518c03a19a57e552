"""Finds the stored run that a shape file belongs to, and where that run's machines are."""

import os
import shlex
from collections.abc import Iterable
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control.client import selection
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import (
    Record,
    RunFolder,
    folders_with_id,
    run_folders,
    runs_dir,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name, project_of
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.executors.kinds import built_in
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.messages import ProviderKind


def folder_of(loaded: LoadedShape) -> RunFolder:
    """The folder that its run has, or would get.  Raises ProviderError."""
    run_id, places, file = loaded.shape.run_id, places_of(loaded), full_name(loaded.file)
    stored = [(f, r) for f in run_folders() if (r := f.record()) and r.run_id == run_id]
    found = [folder for folder, record in stored if {*places} & {*record.places}]
    found += [f for f, r in stored if (r.background or r.leaves_nodes) and file in r.files]
    # The places of a newer record are not known, so they may be the same.
    unread = (folder for folder in folders_with_id(run_id) if not folder.record())
    found += [folder for folder in unread if folder.why_too_new()]
    key = sha256(ascii(places).encode()).hexdigest()[:6]
    return found[0] if found else RunFolder(runs_dir() / f"{run_id}-{key}")


def _stored_run_of(file: str) -> RunFolder | None:
    """The stored run with the name or number that this file has."""
    loaded = load(file).loaded if run_folders() else None
    return folder if loaded and (folder := folder_of(loaded)).path.exists() else None


def may_be_up_here() -> bool:
    """Whether a run that has stored no directory, or whose file is gone or unknown, could be that
    of the current project."""
    if selection.may_have_started_here():
        return True
    folder = _stored_run_of(str(project)) if (project := selection.current_project()) else None
    return folder is not None and not any(map(os.path.exists, folder.origin().files))


def run_to_apply(file: str) -> RunFolder:
    """The run that `apply` changes if the user names only this file.  Raises RequestRefused."""
    own = _stored_run_of(file)
    folder = own or selection.find_run(None)
    if not is_of_another_project(file, folder, applies=True):
        return folder
    if own is not None:
        raise RequestRefused(selection.belongs_elsewhere(folder, file))
    faults = "\n".join(map(str, load(file).faults))
    cause = f"{file} is not up; `up -d {shlex.quote(file)}` starts it"
    past = (one for one in ended_runs() if Path(full_name(file)) in one.origin().files)
    if (last := next(past, None)) and (way := selection.way_to_continue(last)):
        cause += f"\na plain `up` runs all jobs anew; {way}"
    raise RequestRefused(faults or cause)


def is_foreign(loaded: LoadedShape, record: Record) -> bool:
    """Whether the two have only their number in common."""
    has_its_name = bool(loaded.name) and loaded.name == record.name
    return not has_its_name and full_name(loaded.file) not in record.files


def is_of_another_project(file: str, folder: RunFolder, *, applies: bool = False) -> bool:
    """Whether using this file would change a run that belongs elsewhere.  An equal name proves
    nothing, because projects are copied.  `applies`: the user names the file as a change of a run,
    so it need not be beside that run's file."""
    origin, path = folder.origin(), Path(full_name(file))
    parents = {each.parent for each in origin.files}
    if not origin.own_file or path.parent in parents:
        return False
    if not origin.owner and os.path.islink(os.path.dirname(os.path.abspath(file))):
        return False  # Version 0.2.0 did not store that it was started as `current/cluster.toml`.
    if not applies:
        return True
    if (project := project_of(path.parent)) is not None:
        return project not in map(project_of, parents)
    if selection.current_project() is not None:
        return not selection.local_runs([folder])
    here = selection.current_directory()
    return here is None or here not in parents or not path.is_relative_to(here)


def earlier_names(loaded: LoadedShape) -> list[str]:
    """A warning for each run that this file has under an earlier `name` or `run_id`."""
    path = Path(full_name(loaded.file))
    own = (folder for folder in run_folders() if path in folder.origin().files)
    return [
        f"this file is also up as run {run.name}, whose nodes stay: another `name`, `run_id` or "
        f"`owner` makes another run; {selection.hint(folder, 'down', anywhere=True)} ends the "
        "earlier one"
        for folder in own
        if (run := folder.info()).run_id != loaded.shape.run_id
    ]


def refuse_other_run(loaded: LoadedShape, folder: RunFolder, named: str | None) -> None:
    """Raises RequestRefused if this file must not start in that folder.  `named`: the run that the
    user has asked to take over."""
    if why := folder.why_too_new():
        raise RequestRefused(why)
    for other in folders_with_id(loaded.shape.run_id):
        if (record := other.record()) and not record.file:  # Its machines may be anywhere.
            raise RequestRefused(selection.id_taken(other, "give this file a `name` of its own"))
    if named is not None:
        if named != loaded.name and not selection.is_called(folder, named):
            own = loaded.name or loaded.shape.run_id
            raise RequestRefused(f"{loaded.file} describes run {own}, not {named}; check `--run`")
        return
    record = folder.record()
    is_kept = folder.pid() is not None and not folder.is_held
    has_nodes = record is None or record.leaves_nodes or record.background or is_kept
    files = [file for file in folder.origin().files if os.path.exists(file)]
    # Files without a name or a project have always taken turns at run 1.
    is_claimed = any(loaded.name or project_of(file.parent) for file in files)
    is_abandoned = not has_nodes and not is_claimed
    belongs_to_other = is_of_another_project(loaded.file, folder) and not is_abandoned
    if belongs_to_other or (record is not None and has_nodes and is_foreign(loaded, record)):
        raise RequestRefused(selection.belongs_elsewhere(folder, loaded.file))


def settled(loaded: LoadedShape) -> LoadedShape:
    """Without what depends on the way that it is written, or on the current folder."""
    return replace(loaded, file=full_name(loaded.file), groups=(), run_id_line=None, warnings=())


def stored_file(record: Record, file: str | None = None) -> LoadedShape | None:
    """This file, or the run's, as it was last used.  None if that cannot be read."""
    content = record.files.get(file or record.file)
    try:
        return msgspec.convert(content, LoadedShape, dec_hook=ProviderEntry.restored)
    except msgspec.ValidationError:
        return None


def as_started(record: Record) -> LoadedShape | None:
    """The run's file with the providers that have its machines."""
    try:
        providers = msgspec.convert(
            record.providers, dict[ProviderKind, ProviderEntry], dec_hook=ProviderEntry.restored
        )
    except msgspec.ValidationError:
        return None
    loaded = stored_file(record)
    return replace(loaded, providers=providers, file=record.first_file) if loaded else None


def plain(value: object) -> dict[str, Any]:
    """For a `Record`, which holds no URL of a webhook."""
    if isinstance(value, LoadedShape):
        value = replace(value, notify=tuple(target.stored() for target in value.notify))
    return dict(msgspec.to_builtins(value, enc_hook=ProviderEntry.stored))


def is_same(stored: LoadedShape, given: LoadedShape) -> bool:
    """Whether two files say the same.  The run counts the generations of the stored one."""
    shape = replace(given.shape, generation=stored.shape.generation)
    return plain(stored) == plain(replace(settled(given), shape=shape, file=stored.file))


def places_of(loaded: LoadedShape) -> tuple[str, ...]:
    """See `Record.places`."""
    return tuple(sorted(entry.place(name) for name, entry in loaded.providers.items()))


def outputs_in_pods(loaded: LoadedShape) -> dict[str, timedelta]:
    """The groups whose outputs end with their pods, each with how long after `unattended`."""
    pods = {name for name, entry in loaded.providers.items() if entry.kind == "kubernetes"}
    return {
        group.group_id: lifecycle.fetch_timeout
        for group in loaded.shape.groups
        if group.provider in pods and (lifecycle := group.boot.lifecycle) and lifecycle.outputs
    }


def engine_variables() -> dict[str, str]:
    """See `Record.environment`."""
    names = (name for kind in built_in().values() for name in kind.variables)
    return {name: os.environ[name] for name in names if name in os.environ}


def use_engine(variables: dict[str, str], names: Iterable[str]) -> None:
    """Another terminal may name another engine, where none of the run's machines is.

    `names`: the variables to set or remove.
    """
    for name in names:
        if name in variables:
            os.environ[name] = variables[name]
        else:
            os.environ.pop(name, None)


def use_engine_of(loaded: LoadedShape, stored: dict[str, str]) -> None:
    """With all variables that its run has stored.  An older run's plug-in may read a cloud's."""
    used = {entry.kind for entry in loaded.providers.values()}
    kinds = (kind for name, kind in built_in().items() if name in used or not kind.rents)
    use_engine(stored, {*stored, *(name for kind in kinds for name in kind.variables)})

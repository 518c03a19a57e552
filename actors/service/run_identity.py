"""Finds the stored run that a shape file belongs to, and what holds when it is started again."""

import os
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.folder import Record, RunFolder, run_folders, runs_dir
from cluster_reconciler.actors.control.selection import current_project, hint, is_called, local_runs
from cluster_reconciler.actors.service.providers import places_of
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.messages import ProviderKind


def full_name(file: str) -> str:
    """The same from every folder.  The file itself may be a link that is changed."""
    folder, name = os.path.split(os.path.abspath(file))
    return os.path.join(os.path.realpath(folder), name)


def folder_of(loaded: LoadedShape) -> RunFolder:
    """The folder that its run has, or would get.  Raises ProviderError."""
    run_id, places, file = loaded.shape.run_id, places_of(loaded), full_name(loaded.file)
    stored = [(f, r) for f in run_folders() if (r := f.record()) and r.run_id == run_id]
    found = [folder for folder, record in stored if {*places} & {*record.places}]
    found += [f for f, r in stored if (r.background or r.unattended) and file in r.files]
    # The places of a newer record are not known, so they may be the same.
    unread = (f for f in run_folders() if f.path.name.startswith(f"{run_id}-") and not f.record())
    found += [folder for folder in unread if folder.why_too_new()]
    key = sha256(ascii(places).encode()).hexdigest()[:6]
    return found[0] if found else RunFolder(runs_dir() / f"{run_id}-{key}")


def is_foreign(loaded: LoadedShape, record: Record) -> bool:
    """Whether the two have only their number in common."""
    has_its_name = bool(loaded.name) and loaded.name == record.name
    return not has_its_name and full_name(loaded.file) not in record.files


def is_of_another_project(file: str, folder: RunFolder) -> bool:
    """Whether using this file here would change a run that belongs elsewhere.  An equal name
    proves nothing, because projects are copied."""
    origin, path = folder.origin(), Path(full_name(file))
    if path in origin.files or not origin.files:
        return False
    if current_project() is not None:
        return not local_runs([folder])
    # A path through a link, such as `current/cluster.toml`, leads to versions of one project.
    is_project = path.name == PROJECT_FILE and str(path) == os.path.abspath(file)
    return is_project and path.parent not in origin.directories


def refuse_other_run(loaded: LoadedShape, folder: RunFolder, named: str | None) -> None:
    """Raises RequestRefused if this file must not start in that folder.  `named`: the run that the
    user has asked to take over."""
    if why := folder.why_too_new():
        raise RequestRefused(why)
    if named is not None:
        if named != loaded.name and not is_called(folder, named):
            own = loaded.name or loaded.shape.run_id
            raise RequestRefused(f"{loaded.file} describes run {own}, not {named}; check `--run`")
        return
    record = folder.record()
    is_kept = folder.pid() is not None and not folder.is_held
    has_nodes = record is None or record.unattended or record.background or is_kept
    is_abandoned = not has_nodes and not any(map(os.path.exists, folder.origin().files))
    if is_of_another_project(loaded.file, folder) and not is_abandoned:
        raise foreign_run(loaded.file, folder)
    if record is not None and has_nodes and is_foreign(loaded, record):
        raise foreign_run(loaded.file, folder)


def foreign_run(file: str, folder: RunFolder) -> RequestRefused:
    """The error for a file that would take the nodes of another one."""
    run = folder.info()
    move = hint(folder, "up -d" if run.pid is None else "apply", file, anywhere=True)
    return RequestRefused(
        f'run {run.name} belongs to {run.file}; give this file a name of its own (name = "..."), '
        f"end that run with {hint(folder, 'down', anywhere=True)}, or switch it to this file "
        f"with {move}"
    )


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
    """For a `Record`."""
    return dict(msgspec.to_builtins(value, enc_hook=ProviderEntry.stored))


def is_same(stored: LoadedShape, given: LoadedShape) -> bool:
    """Whether two files say the same.  The run counts the generations of the stored one."""
    shape = replace(given.shape, generation=stored.shape.generation)
    return plain(stored) == plain(replace(settled(given), shape=shape, file=stored.file))

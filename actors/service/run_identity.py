"""Finds the stored run that a shape file belongs to, and what holds when it is started again."""

import os
from hashlib import sha256
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.folder import Record, RunFolder, run_folders, runs_dir
from cluster_reconciler.actors.service.providers import places_of
from cluster_reconciler.actors.shapes.kinds import ProviderEntry
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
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
    key = sha256(ascii(places).encode()).hexdigest()[:6]
    return found[0] if found else RunFolder(runs_dir() / f"{run_id}-{key}")


def run_of_file(file: str) -> str | None:
    """The id of the stored run that this file describes, if any."""
    loaded = load(file).loaded
    return path.name if loaded and (path := folder_of(loaded).path).exists() else None


def is_foreign(loaded: LoadedShape, record: Record) -> bool:
    """Whether the two have only their number in common."""
    has_its_name = bool(loaded.name) and loaded.name == record.name
    return not has_its_name and full_name(loaded.file) not in record.files


def foreign_run(record: Record) -> RequestRefused:
    """The error for a file that would take the nodes of another one."""
    run = record.name or record.run_id
    return RequestRefused(
        f'run {run} belongs to {record.file}; give this file a name of its own (name = "..."), '
        f"or end that run with `down {run}`"
    )


def settled(loaded: LoadedShape) -> LoadedShape:
    """Without what depends on the way that it is written, or on the current folder."""
    return replace(loaded, file=full_name(loaded.file), groups=(), run_id_line=None, warnings=())


def stored_file(record: Record, file: str | None = None) -> LoadedShape | None:
    """This file, or the run's, as it was last used.  None if that cannot be read."""
    content = record.files.get(file or record.file)
    try:
        return msgspec.convert(content, LoadedShape)
    except msgspec.ValidationError:
        return None


def as_started(record: Record) -> LoadedShape | None:
    """The run's file with the providers that have its machines."""
    try:
        providers = msgspec.convert(record.providers, dict[ProviderKind, ProviderEntry])
    except msgspec.ValidationError:
        return None
    loaded = stored_file(record)
    return replace(loaded, providers=providers, file=record.first_file) if loaded else None


def plain(value: object) -> dict[str, Any]:
    """For a `Record`."""
    return dict(msgspec.to_builtins(value))


def is_same(stored: LoadedShape, given: LoadedShape) -> bool:
    """Whether two files say the same.  The run counts the generations of the stored one."""
    shape = replace(given.shape, generation=stored.shape.generation)
    return plain(stored) == plain(replace(settled(given), shape=shape, file=stored.file))

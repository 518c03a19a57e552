"""Lists the files of this release and of its plug-ins, which a controller needs."""

import os
from collections.abc import Iterator, Sequence
from importlib.util import find_spec

import cluster_reconciler


def files_in(folder: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield each file under `folder` as a pair: its relative path prefixed with `name`, and its
    full path.  Hidden folders and `__pycache__` are skipped.
    """
    for entry in os.scandir(folder):
        if not entry.is_dir():
            yield f"{name}/{entry.name}", entry.path
        elif entry.name != "__pycache__" and not entry.name.startswith("."):
            yield from files_in(entry.path, f"{name}/{entry.name}")


def program_files(plug_ins: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the relative and full path of each file of this package and of the plug-in modules.

    The folders are scanned because an editable install has no list of its files.
    """
    for spec in filter(None, map(find_spec, plug_ins)):
        for folder in spec.submodule_search_locations or ():
            yield from files_in(folder, spec.name)
        if spec.origin and not spec.submodule_search_locations:
            yield os.path.basename(spec.origin), spec.origin
    name, top = cluster_reconciler.__name__, cluster_reconciler.__path__[0]
    yield from files_in(top, name)

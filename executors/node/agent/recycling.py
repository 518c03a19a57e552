"""Leaves a node's inputs and outputs in its run's upload cache, as spares; see `trees/spares.py`.

Adding a spare needs no lock, because it only renames a file.  No public function raises OSError,
since a missing spare only costs time.
"""

from __future__ import annotations

import heapq
import os
from contextlib import suppress

from cluster_reconciler.executors.node.agent.caches import cache_name_from_tags, cache_path
from cluster_reconciler.executors.node.directories import RECORD_FILE
from cluster_reconciler.executors.node.files import list_outputs_of_node
from cluster_reconciler.executors.node.machine import names_in
from cluster_reconciler.executors.node.stable_paths import find_work_folder
from cluster_reconciler.executors.node.task_directories import machine_folder_of_task
from cluster_reconciler.executors.node.trees.cache import SPARES_MAX, limit_spares, lock_cache
from cluster_reconciler.executors.node.trees.delivery import (
    INPUTS,
    is_folder,
    path_and_parents,
    unchanged_files,
)
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.spares import (
    SPARE_BYTES_MIN,
    SPARES,
    is_unshared,
    spare_name_of_output,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Collection, Iterator, Sequence

    from cluster_reconciler.executors.node.directories import NodeDirectories


def cache_name_of_node(directories: NodeDirectories, name: str) -> str:
    """Return the name of the upload cache that the node or task `name` uses."""
    record = directories.read(machine_folder_of_task(name), RECORD_FILE)
    return cache_name_from_tags(record.get("tags", {}))


def offer_outputs(directories: NodeDirectories, name: str, paths: Sequence[str], top: str) -> None:
    """Link to the downloaded outputs `paths` of a node, which later steps get in the folder `top`.

    A later step may start before the node is removed.  The files stay untouched until then, because
    a reconciler that is killed now would download them again.
    """
    folder, work = directories.folder(name), directories.working_folder(name)
    spares = f"{cache_path(directories, cache_name_of_node(directories, name))}/{SPARES}"
    with suppress(OSError, BadStream):
        outputs = list_outputs_of_node(folder, work, paths)
        os.makedirs(spares, 0o700, exist_ok=True)
        files = (entry for entry in outputs.entries if entry.size)
        for entry in heapq.nlargest(SPARES_MAX, files, key=lambda entry: entry.size):
            link = f"{folder}/{os.urandom(8).hex()}"
            os.symlink(outputs.sources[entry.key].path, link)
            os.rename(link, f"{spares}/{spare_name_of_output(f'{top}/{entry.path}')}")


def recycle_files(directories: NodeDirectories, name: str, doomed: Collection[str]) -> None:
    """Move the unchanged inputs and the offered outputs of a stopped node or task into the cache.

    Only files at or below the paths `doomed`, which are about to be deleted, move.  "" stands for
    the whole working folder.
    """
    cache, tops = cache_path(directories, cache_name_of_node(directories, name)), set(doomed)
    with suppress(OSError):
        work = find_work_folder(directories.folder(machine_folder_of_task(name)))
        # A command may have replaced its working folder with a link to the user's own files.
        if not (is_folder(work) and is_folder(cache)):
            return
        work = os.path.realpath(work)
        os.makedirs(f"{cache}/{SPARES}", 0o700, exist_ok=True)
        inputs = _cached_inputs(cache, directories.folder(name), work)
        for path, spare in [*_offered_outputs(cache, work), *inputs]:
            if not tops.isdisjoint(("", *path_and_parents(path))):
                with suppress(OSError):
                    os.rename(f"{work}/{path}", f"{cache}/{SPARES}/{spare}")
        # If an upload has the lock, the next upload or removal applies the limit.
        with lock_cache(cache, waits=False):
            limit_spares(cache)


def _cached_inputs(cache: str, folder: str, work: str) -> Iterator[tuple[str, str]]:
    """Yield the path and a spare's name for each input that the next upload could take."""
    boots = names_in(cache)
    for entry in unchanged_files(folder, work, INPUTS):
        is_cached = (os.path.exists(f"{cache}/{boot}/{entry.key}") for boot in boots)
        if entry.size >= SPARE_BYTES_MIN and any(is_cached) and is_unshared(f"{work}/{entry.path}"):
            yield entry.path, f"{entry.key}.{os.urandom(4).hex()}"


def _offered_outputs(cache: str, work: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the spare's name for each file in `work` to which a spare links."""
    for spare in os.scandir(f"{cache}/{SPARES}"):
        with suppress(OSError):
            full = os.readlink(spare.path) if spare.is_symlink() else ""
            is_inside = full.startswith(f"{work}/") and os.path.realpath(full) == full
            if is_inside and os.path.isfile(full):
                yield full[len(work) + 1 :], spare.name

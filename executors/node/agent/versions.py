"""Removes the earlier versions of code and inputs from a host's upload cache.

A *source* is what has versions, such as one input's path on the uploading computer.  A *user* is
what keeps sources in the cache, such as a node.  `CACHE/KIND.versions` has the file keys of each
source's latest version, and the sources that each user received last.

Removing a cached file never harms a node, which has its own copy.  At worst, the file is sent
again.  The caller must hold the cache's lock.
"""

from __future__ import annotations

import os
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encode_json_line, try_write_atomically
from cluster_reconciler.executors.node.machine import read_json_object
from cluster_reconciler.executors.node.trees.cache import cached_files
from cluster_reconciler.executors.node.trees.delivery import CODE, INPUTS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterable, Mapping, Sequence

    from cluster_reconciler.executors.node.trees.listing import Entry


def replace_versions(
    folder: str,
    kind: str,
    entries: Iterable[Entry],
    sources: Mapping[str, str],
    users: Mapping[str, Sequence[str]],
) -> None:
    """Record an upload's `entries` as the latest version of their sources, and remove the cached
    files that only earlier versions had.  Raises OSError.

    `sources` has the source of each path and all that is below it, and of "" for all other paths.
    `users` has the sources that each user now receives.
    """
    keys = _keys_by_source(entries, sources)
    earlier = _read_record(folder, kind)
    now = {user: [name for name in names if name in keys] for user, names in users.items()}
    all_users = {user: names for user, names in {**earlier["users"], **now}.items() if names}
    used = {name for names in all_users.values() for name in names}
    versions = {name: files for name, files in {**earlier["keys"], **keys}.items() if name in used}
    record = {"users": all_users, "keys": versions}
    if record == earlier:
        return
    if outdated := _all_keys(earlier) - _all_keys(record):
        # The name of an input's spare is its key and a suffix.
        _remove_files(f for f in cached_files(folder) if f.name.partition(".")[0] in outdated)
    # Delete the record first, because ext4 flushes to disk when a rename replaces a file.
    with suppress(FileNotFoundError):
        os.unlink(f"{folder}/{kind}.versions")
    try_write_atomically(f"{folder}/{kind}.versions", encode_json_line(record))


def remove_unrecorded_files(folder: str) -> None:
    """Remove the cached files that belong to no source's latest version, such as those that an
    earlier release has left.  A cache without any record stays as it is.  Raises OSError.
    """
    if keys := _all_keys(_read_record(folder, CODE)) | _all_keys(_read_record(folder, INPUTS)):
        _remove_files(file for file in cached_files(folder) if file.name not in keys)


def _keys_by_source(entries: Iterable[Entry], sources: Mapping[str, str]) -> dict[str, str]:
    """Return the keys of each source's files, joined by spaces so that they compare quickly."""
    keys: dict[str, list[str]] = {}
    for entry in entries:
        if entry.key:
            top = entry.path if len(sources) > 1 else ""
            while top not in sources:
                top = top.rpartition("/")[0]
            keys.setdefault(sources[top], []).append(entry.key)
    return {name: " ".join(files) for name, files in keys.items()}


def _read_record(folder: str, kind: str) -> dict[str, dict[str, Sequence[str]]]:
    """Return the record of the latest versions, which is empty if its file is damaged."""
    record = read_json_object(folder, f"{kind}.versions")
    is_whole = all(isinstance(record.get(part), dict) for part in ("users", "keys"))
    is_whole = is_whole and all(
        isinstance(names, list) and all(isinstance(name, str) for name in names)
        for names in record["users"].values()
    )
    return record if is_whole else {"users": {}, "keys": {}}


def _all_keys(record: Mapping[str, Mapping[str, object]]) -> set[str]:
    return {key for files in record["keys"].values() for key in str(files).split()}


def _remove_files(files: Iterable[os.DirEntry[str]]) -> None:
    for file in [*files]:
        os.unlink(file.path)

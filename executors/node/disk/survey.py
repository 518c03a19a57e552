"""Finds and measures our items in a state directory.  Files with unknown names are ignored."""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from contextlib import suppress
from glob import escape, glob

from cluster_reconciler.executors.node.disk.verdict import FoundDiskItem, ItemKind
from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, USED_FILE
from cluster_reconciler.executors.node.machine import is_locked, read_json_object

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

REMOVED = ".removed-"
"""Begins the name that an item has while it is deleted."""
WITHDRAWN_FILE = f"{BUILT_FILE}.withdrawn"
ENVIRONMENT = re.compile(
    r"(?P<link>(?P<digest>(?:own_)?[0-9a-f]{16})(?:_[0-9a-f]{8})?-[0-9a-f]{8}(?:-[0-9a-f]{12})?)"
    r"\.(?P<host>.+)\.[0-9a-f]{8}(?:\.files)?"
)
"""Matches the name of an environment's folder; see `environments/main.py`."""
_RUN = r"[0-9a-f]{12}-\d+"
_LEFTOVER = rf"{re.escape(REMOVED)}[0-9a-f]{{12}}"
_CACHES = "host-*/cache", "machines/code"
_PLACES = (
    ("environments/tools/*", "uv|micromamba|mamba", ItemKind.INSTALLER),
    ("environments/tools/*", r"python-.*\.[0-9a-f]{8}", ItemKind.PYTHON),
    ("environments/tools", "python", ItemKind.PYTHON),
    ("environments", ENVIRONMENT.pattern, ItemKind.ENVIRONMENT),
    *((folder, _RUN, ItemKind.CACHE) for folder in _CACHES),
    *(
        (at, _LEFTOVER, ItemKind.LEFTOVER)
        for at in ("environments", "environments/tools/*", *_CACHES)
    ),
    *(
        (folder, r"[^.].*", ItemKind.KEPT)
        for folder in ("unfetched", "host-*/kept", "machines/kept")
    ),
    *((folder, "expiring", ItemKind.KEPT) for folder in ("", "host-*", "machines")),
    ("", "unfetched-run-.*", ItemKind.KEPT),
    ("", "ended|ended-runs", ItemKind.LOGS),
    ("host-*", "ended", ItemKind.LOGS),
    ("", r"runs|results|run-\d+|job-.*", ItemKind.RUN),
    ("controller", "mirror|releases", ItemKind.RUN),
    ("controllers", "home", ItemKind.RUN),
    *((folder, "cr-.*", ItemKind.RUN) for folder in ("host-*", "machines")),
)
"""The folders in which we keep something, each with the pattern of its names and its kind."""


def find_disk_items(root: str) -> list[FoundDiskItem]:
    """Find and measure the environments, caches and other items in the state directory `root`.

    The path `root` must contain no symlinks.
    """
    meter = DiskUsageMeter()
    items = []
    for base in (root, *sorted(glob(f"{escape(root)}/providers/*"))):
        for folder, names, kind in _PLACES:
            for path in _matching_paths(os.path.join(escape(base), folder), names):
                # Skip an item that a run has removed since it was listed.
                with suppress(FileNotFoundError):
                    items.append(_with_signs_of_use(meter.measure_item(kind, path)))
    return items


def _matching_paths(folders: str, names: str) -> list[str]:
    """Return the paths in `folders` (a glob) whose names match `names` (a regular expression)."""
    paths = (path for start in ("*", ".*") for path in glob(os.path.join(folders, start)))
    return sorted(path for path in paths if re.fullmatch(names, os.path.basename(path)))


def _with_signs_of_use(item: FoundDiskItem) -> FoundDiskItem:
    """Add to an environment or cache the facts from which `gc --disk` tells if it is in use.

    These include its identifier, its time of last use and the state of its locks.
    """
    above, name = os.path.split(item.path)
    if item.kind is ItemKind.ENVIRONMENT and (parts := ENVIRONMENT.fullmatch(name)):
        item = item._replace(key=parts["digest"], link=os.path.join(above, parts["link"]))
        if not any(os.path.exists(f"{item.path}/{file}") for file in (BUILT_FILE, WITHDRAWN_FILE)):
            item = item._replace(has_unseen_lock=parts["host"] != os.uname().nodename)
        elif os.path.exists(used := f"{item.path}/{USED_FILE}"):
            item = item._replace(last_use=os.path.getmtime(used))
        else:
            item = item._replace(is_of_older_release=True)
    if item.kind is ItemKind.CACHE:
        item = item._replace(key=name, has_unseen_lock=is_cache_of_other_host(item.path))
    locks = lock_files_of(item)
    return item._replace(is_locked=any(is_locked(lock, even_shared=True) for lock in locks))


def is_cache_of_other_host(path: str) -> bool:
    """Return whether this is the upload cache of another host that shares the disk."""
    host, caches = os.path.split(os.path.dirname(path))
    return (
        caches == "cache" and read_json_object(host, "host.json").get("name") != os.uname().nodename
    )


def lock_files_of(item: FoundDiskItem) -> list[str]:
    """Return the lock files that show whether this environment, installer or cache is in use."""
    if item.kind is ItemKind.ENVIRONMENT:
        return [f"{item.link}.lock"]
    if item.kind is ItemKind.INSTALLER and item.path.endswith("/mamba"):
        return [os.path.normpath(f"{item.path}/../../conda.lock")]
    if item.kind is ItemKind.INSTALLER:
        return [f"{item.path}.lock"]
    if item.kind is ItemKind.CACHE and os.path.dirname(item.path).endswith("/cache"):
        return [f"{item.path}/lock", f"{item.path}/held"]
    return []


class DiskUsageMeter:
    """Measures disk usage for `gc --disk`.  A file with several hard links is counted only once."""

    def __init__(self) -> None:
        self._counted: set[tuple[int, int]] = set()

    def measure_item(self, kind: ItemKind, path: str) -> FoundDiskItem:
        """Measure the size of `path`, and return it as a `FoundDiskItem`.  Raises OSError.

        The newest modification time within `path` is taken as its last use.
        """
        top = os.lstat(path)
        above = os.stat(os.path.dirname(path))
        leads_out = os.path.realpath(path) != path
        size = 0
        changed = 0.0
        links: Counter[tuple[tuple[int, int], int, int]] = Counter()
        for facts in _walk(path, top):
            changed = max(changed, facts.st_mtime)
            inode = facts.st_dev, facts.st_ino
            if stat.S_ISDIR(facts.st_mode):
                leads_out |= facts.st_dev != above.st_dev
            if stat.S_ISDIR(facts.st_mode) or facts.st_nlink == 1:
                size += 512 * facts.st_blocks
            elif inode not in self._counted:
                links[inode, facts.st_nlink, 512 * facts.st_blocks] += 1
        self._counted.update(inode for inode, _, _ in links)
        return FoundDiskItem(
            kind,
            path,
            inode=top.st_ino,
            size=size + sum(taken for _, _, taken in links),
            linked_size=sum(taken for (_, total, taken), here in links.items() if here < total),
            last_use=changed,
            is_foreign={top.st_uid, above.st_uid} != {os.geteuid()},
            leads_out=leads_out,
        )


def _walk(path: str, top: os.stat_result) -> Iterator[os.stat_result]:
    """Yield the status of `path` and of all that is in it, without following links or mounts."""
    yield top
    folders = [path] if stat.S_ISDIR(top.st_mode) else []
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):
                    facts = entry.stat(follow_symlinks=False)
                    yield facts
                    if stat.S_ISDIR(facts.st_mode) and facts.st_dev == top.st_dev:
                        folders.append(entry.path)

"""Finds and measures our items in a state directory.  What has no name of ours is no item."""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from contextlib import suppress
from glob import escape, glob

from cluster_reconciler.executors.node.disk.verdict import Item, Kind
from cluster_reconciler.executors.node.environments.marker import BUILT_FILE, USED_FILE
from cluster_reconciler.executors.node.machine import is_locked, read_record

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
    ("environments/tools/*", "uv|micromamba|mamba", Kind.INSTALLER),
    ("environments/tools/*", r"python-.*\.[0-9a-f]{8}", Kind.PYTHON),
    ("environments/tools", "python", Kind.PYTHON),
    ("environments", ENVIRONMENT.pattern, Kind.ENVIRONMENT),
    *((folder, _RUN, Kind.CACHE) for folder in _CACHES),
    *((at, _LEFTOVER, Kind.LEFTOVER) for at in ("environments", "environments/tools/*", *_CACHES)),
    *((folder, r"[^.].*", Kind.KEPT) for folder in ("unfetched", "host-*/kept", "machines/kept")),
    ("", "unfetched-run-.*", Kind.KEPT),
    ("", "ended|ended-runs", Kind.LOGS),
    ("host-*", "ended", Kind.LOGS),
    ("", r"runs|results|run-\d+|job-.*", Kind.RUN),
    ("controller", "mirror|releases", Kind.RUN),
    ("controllers", "home", Kind.RUN),
    *((folder, "cr-.*", Kind.RUN) for folder in ("host-*", "machines")),
)
"""The folders in which we keep something, each with the pattern of its names and its kind."""


def items_in(root: str) -> list[Item]:
    """Return the items of the state directory `root`, whose path has no symbolic links."""
    meter = Meter()
    items = []
    for base in (root, *sorted(glob(f"{escape(root)}/providers/*"))):
        for folder, names, kind in _PLACES:
            for path in _paths_in(os.path.join(escape(base), folder), names):
                with suppress(FileNotFoundError):  # A run has removed it meanwhile.
                    items.append(_described(meter.measured(kind, path)))
    return items


def _paths_in(folders: str, names: str) -> list[str]:
    paths = (path for start in ("*", ".*") for path in glob(os.path.join(folders, start)))
    return sorted(path for path in paths if re.fullmatch(names, os.path.basename(path)))


def _described(item: Item) -> Item:
    """Add what the item's name and its own files say about its use."""
    above, name = os.path.split(item.path)
    if item.kind is Kind.ENVIRONMENT and (parts := ENVIRONMENT.fullmatch(name)):
        item = item._replace(key=parts["digest"], link=os.path.join(above, parts["link"]))
        if not any(os.path.exists(f"{item.path}/{file}") for file in (BUILT_FILE, WITHDRAWN_FILE)):
            item = item._replace(has_unseen_lock=parts["host"] != os.uname().nodename)
        elif os.path.exists(used := f"{item.path}/{USED_FILE}"):
            item = item._replace(last_use=os.path.getmtime(used))
        else:
            item = item._replace(is_of_older_release=True)
    if item.kind is Kind.CACHE:
        item = item._replace(key=name, has_unseen_lock=is_cache_of_other_host(item.path))
    locks = locks_of(item)
    return item._replace(is_locked=any(is_locked(lock, even_shared=True) for lock in locks))


def is_cache_of_other_host(path: str) -> bool:
    """Return whether this is the upload cache of another host that shares the disk."""
    host, caches = os.path.split(os.path.dirname(path))
    return caches == "cache" and read_record(host, "host.json").get("name") != os.uname().nodename


def locks_of(item: Item) -> list[str]:
    """Return the files that are locked by whoever builds, fills or holds the item."""
    if item.kind is Kind.ENVIRONMENT:
        return [f"{item.link}.lock"]
    if item.kind is Kind.INSTALLER and item.path.endswith("/mamba"):
        return [os.path.normpath(f"{item.path}/../../conda.lock")]
    if item.kind is Kind.INSTALLER:
        return [f"{item.path}.lock"]
    if item.kind is Kind.CACHE and os.path.dirname(item.path).endswith("/cache"):
        return [f"{item.path}/lock", f"{item.path}/held"]
    return []


class Meter:
    """Measures items.  A file with several hard links counts for the first item that has it."""

    def __init__(self) -> None:
        self._counted: set[tuple[int, int]] = set()

    def measured(self, kind: Kind, path: str) -> Item:
        """Return the item at `path`, with its last change as its last use.  Raises OSError."""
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
        return Item(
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
    """Yield the facts of `path` and of all that is in it, without following links or mounts."""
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

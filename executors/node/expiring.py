"""Keeps the files that a job created outside its outputs, for a limited time and in limited space.

    STORE/TIME-BYTES/NODE/   the files of one job, at their paths in its working folder
    STORE/.checked           dated to the latest check of the limits

The names alone say which folders must go.  So a check measures nothing, needs no lock, and can be
interrupted or run on several hosts at once.
"""

from __future__ import annotations

import errno
import os
import re
import time
from contextlib import suppress

from cluster_reconciler.executors.node.machine import names_in, open_descriptor

EXPIRING = "expiring"
DAYS, BYTES_MAX = 7, 10 * 10**9
FILE_BYTES_MIN = 100_000
"""The least that a file counts for, because disks and quotas also limit the number of files."""
CHECK_S, CHECK_BYTES = 5.0, 10**6
"""The limits are checked at most this often, and whenever a job adds this much."""


def room_in(store: str, own: int = 0) -> int:
    """Return how many bytes the store may hold, if `own` bytes on its disk are meant for it.

    It leaves three quarters of the free space to running jobs.  Raises OSError.
    """
    disk = os.statvfs(os.path.dirname(store))
    # Some network disks report no size, or no number of inodes.
    free = disk.f_bavail * disk.f_frsize if disk.f_blocks else 2**63
    if disk.f_files and disk.f_favail >= 0:
        free = min(free, disk.f_favail * FILE_BYTES_MIN)
    return min(BYTES_MAX, (free + own) // 4)


def make_folder(store: str, node: str, size: int) -> str:
    """Create the private folder for `size` bytes of a node's files.  Raises OSError."""
    name = re.sub(r"^\.|[^\w.@-]", "_", node)[:60]
    path = f"{store}/{_time_text(time.time())}-{size}/{name}"
    for folder in (store, os.path.dirname(path), path):
        os.makedirs(folder, 0o700, exist_ok=True)
    return path


def move_to_store(
    store: str, node: str, work: str, files: list[tuple[str, int]]
) -> tuple[str, list[str]]:
    """Move those of `files` that fit out of `work`, and return their new folder and their paths.

    `files` has paths and sizes, with the most valuable first.  This never raises.
    """
    folder, chosen, total, made = "", [], 0, sum(size for _, size in files)
    with suppress(OSError):
        room = room_in(store, made) if files else 0
        for path, size in files:
            if (with_file := total + max(size, FILE_BYTES_MIN)) <= room:
                chosen.append(path)
                total = with_file
        folder = make_folder(store, node, total) if chosen else ""
    for path in chosen if folder else ():
        with suppress(OSError):
            os.makedirs(os.path.dirname(f"{folder}/{path}"), exist_ok=True)
            os.rename(f"{work}/{path}", f"{folder}/{path}")
    enforce_limits(store, at_once=total >= CHECK_BYTES, soon_free=max(0, made - total))
    return folder, [path for path in chosen if folder and os.path.exists(f"{folder}/{path}")]


def enforce_limits(
    store: str, *, at_once: bool = False, is_disk_full: bool = False, soon_free: int = 0
) -> bool:
    """Delete the oldest folders until the rest is within the limits.  Return whether any went.

    `soon_free` is the size of other files on the disk that are about to be deleted.
    """
    stamp, now, has_freed = f"{store}/.checked", time.time(), False
    with suppress(OSError):
        if not (at_once or is_disk_full) and abs(now - os.stat(stamp).st_mtime) < CHECK_S:
            return False
    names = (re.fullmatch(r"\d{8}-\d{6}\.\d{6}-(\d+)", name) for name in sorted(names_in(store)))
    sizes = {name[0]: int(name[1]) for name in names if name}
    with suppress(OSError):
        total, cutoff = sum(sizes.values()), _time_text(now - DAYS * 24 * 3600)
        has_room = sizes and not is_disk_full and not _refuses_data(stamp)
        room = room_in(store, total + soon_free) if has_room else 0
        for name, size in sizes.items():
            if total > room or name < cutoff:
                import shutil  # noqa: PLC0415 - each keeper would carry it, and three libraries

                shutil.rmtree(f"{store}/{name}", ignore_errors=True)
                total, has_freed = total - size, True
    return has_freed


def _refuses_data(path: str) -> bool:
    """Return whether writing the file shows a full disk or quota.  `statvfs` shows no quota."""
    try:
        with open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as file:
            # The first write may be cut short without an error.
            for _ in range(2):
                os.write(file, os.urandom(32768))
        os.truncate(path, 0)
    except OSError as error:
        return error.errno in {errno.ENOSPC, errno.EDQUOT}
    return False


def _time_text(at: float) -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(at))}.{int(at % 1 * 1e6):06}"

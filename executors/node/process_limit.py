"""Measures how many more processes and threads this user may start.  Linux counts both alike."""

from __future__ import annotations

import os
import resource
from contextlib import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator


def tightest_process_limit(root: str = "") -> tuple[int, int, str] | None:
    """Return the limit that leaves the least free: how much is free, the limit, and its name.

    Return None if there is no limit, or no /proc.  `root` is put before each path.
    """
    with suppress(OSError):
        return min([*_user_limit(root), *_cgroup_limits(root)], default=None)
    return None


def _user_limit(root: str) -> Iterator[tuple[int, int, str]]:
    """Yield RLIMIT_NPROC, which counts all of the user's threads, and does not apply to root."""
    limit, user = resource.getrlimit(resource.RLIMIT_NPROC)[0], os.getuid()
    if user == 0 or limit == resource.RLIM_INFINITY:
        return
    used = 0
    for name in filter(str.isdigit, os.listdir(f"{root}/proc")):
        with suppress(OSError):
            threads = f"{root}/proc/{name}/task"
            used += len(os.listdir(threads)) if os.stat(threads).st_uid == user else 0
    yield limit - used, limit, "`ulimit -u`"


def _cgroup_limits(root: str) -> Iterator[tuple[int, int, str]]:
    """Yield the `pids.max` of this process's cgroup and of those above it, in cgroup v1 or v2."""
    with open(f"{root}/proc/self/cgroup") as file:
        groups = [line.rstrip("\n").split(":", 2) for line in file]
    for _, controller, path in groups:
        parts = path.split("/") if controller in {"pids", ""} else []
        for depth in range(len(parts)):
            folder = f"{root}/sys/fs/cgroup/{controller}{'/'.join(parts[: depth + 1])}"
            # A cgroup without a limit has no such file, or has "max" in it.
            with suppress(OSError, ValueError):
                with open(f"{folder}/pids.max") as most, open(f"{folder}/pids.current") as now:
                    limit, used = int(most.read()), int(now.read())
                yield limit - used, limit, "systemd's TasksMax, or pids.max"

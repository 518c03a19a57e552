"""Finds and signals all processes of a node, even those that left their parent and session.

The best way that the machine allows is taken:

1. The keeper is process 1 of a pid namespace, and all other processes there are the node's.
2. It adopts orphans, so all processes of the node stay its descendants.
3. It finds them by a marker in their environment, and by the process groups of its own children.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from functools import lru_cache

from cluster_reconciler.executors.node.machine import (
    descendants,
    exit_code,
    pids_by_marked_folder,
    proc_stat_fields,
    send_signal,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Collection

PR_SET_CHILD_SUBREAPER = 36
KILL_S = 5.0
"""How long processes may take to end after KILL."""


class DescendantProcesses:
    """Tracks, signals and reaps all descendants of the current process."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self.own_pid = os.getpid()
        self.has_namespace = self.own_pid == 1
        self.adopts = self.has_namespace or _become_subreaper()
        self._ends: dict[int, Callable[[int], None]] = {}

    def on_end(self, pid: int, call: Callable[[int], None]) -> None:
        """Register a callback that `reap_children` calls with the exit code of the child `pid`."""
        self._ends[pid] = call

    def reap_children(self) -> bool:
        """Reap the children that have exited, and return whether any children remain."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if call := self._ends.pop(ended[0], None):
                    call(exit_code(ended[1]))
            return True
        return False

    def have_ended(self) -> bool:
        """Return whether all tracked processes have exited."""
        return not self.reap_children() and (self.adopts or not self._all_pids())

    def living_pids(self) -> set[int]:
        """Return the pids of the processes that are still alive.  This is fast if there are
        none."""
        pids = () if self.have_ended() else self._all_pids()
        return {pid for pid in pids if proc_stat_fields(pid)[:1] not in ([], [b"Z"])}

    def signal_all(self, number: int, but: Collection[int] = ()) -> None:
        """Send signal `number` once to each descendant of this process, except the pids in
        `but`.
        """
        targets = {-1} if self.has_namespace else set(map(_group_id_for_kill, self._all_pids()))
        if but:
            targets = self._all_pids() - {*but}
        for target in targets:
            send_signal(target, number)

    def kill(self) -> bool:
        """Send SIGKILL until all processes have exited.  Return False if some outlast `KILL_S`."""
        deadline = time.monotonic() + KILL_S
        while not self.have_ended():
            if time.monotonic() >= deadline:
                return False
            self.signal_all(signal.SIGKILL)
            time.sleep(0.005)
        return True

    def _all_pids(self) -> set[int]:
        """Return the pids of this process's descendants, including orphaned ones."""
        pids = {*self._ends, *descendants(os.getpid())}
        if not self.adopts:
            pids.update(pids_by_marked_folder([self._folder]).get(self._folder, ()))
        return pids - {os.getpid()}


def _group_id_for_kill(pid: int) -> int:
    """Return the argument for `os.kill` that signals the whole process group of `pid`.  Signalling
    the group also catches children that are just being forked.

    If `pid` is in our own session, return just `pid`, so that we do not signal ourselves.
    """
    with suppress(OSError):
        if os.getsid(pid) != os.getsid(0):
            return -os.getpgid(pid)
    return pid


@lru_cache(maxsize=None)
def find_prctl() -> Callable[..., int] | None:
    """Return the C library's `prctl` function, or None if this Python or system lacks it."""
    try:
        import ctypes  # noqa: PLC0415 - some builds of Python lack it

        return ctypes.CDLL(None).prctl
    except (ImportError, AttributeError, OSError):
        return None


def _become_subreaper() -> bool:
    """Ask Linux to make this process the parent of orphaned descendants.  Return True if it did."""
    prctl = find_prctl()
    return prctl is not None and prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0

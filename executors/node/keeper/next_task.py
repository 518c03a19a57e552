"""Lets a keeper that has run a short task stay alive for the next task.

A fork of Python, with its namespaces and the pages that it copies, costs several times as much as
a trivial task.  Only process 1 of a namespace stays, because only it knows that no process of the
earlier task is left.  `providers/process/idle_keepers.py` decides which task it gets, or ends it.

A keeper is not used again after an `exec`, or if its task has changed its mounts, limits, cgroup or
scheduling.
"""

from __future__ import annotations

import gc
import os
import select
import sys
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.keeper.main import KeeperRuntime, read_spec
from cluster_reconciler.executors.node.machine import close_inherited_descriptors, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn

_SHORT_FILES = "cgroup", "limits", "oom_score_adj"
"""The files in /proc/self that show what a task inherits, and that one read returns whole."""


def supervise_nodes_in_turn(
    mark: Callable[[bytes], None], io_priority: Callable[[], int]
) -> NoReturn:
    """Supervise the nodes whose configurations arrive on standard input, one after another.

    `mark(folder)` must tag this process with the folder of its next node.  Between nodes, it gets
    an empty path.  `io_priority()` must return what `ionice` has set for this process.
    """
    spec, rest = read_spec()
    process, owner = KeeperRuntime(spec), spec["owner_pidfd"]
    if not (spec.get("may_stay") and os.getpid() == 1):
        process.run_keeper(spec, rest)
        sys.exit()
    traits = _InheritedSettings(io_priority)
    while process.run_keeper(spec, rest) and _is_only_process() and traits.are_unchanged():
        _close_node_files(process, owner, *traits.descriptors)
        mark(b"")
        os.write(process.writes, encode_json_line({"t": "spare"}))
        poller = select.poll()
        for descriptor in (process.reads,) if owner is None else (process.reads, owner):
            poller.register(descriptor, select.POLLIN)
        if owner in dict(poller.poll()):
            break
        spec, rest = read_spec(process.reads)
        # Discard a stop signal that arrived between two nodes, since it was meant for neither.
        process.loop.stop_signal = None
        mark(os.fsencode(spec["folder"]))
        process.claim_folder(spec["folder"])
    sys.exit()


class _InheritedSettings:
    """Watches the settings of this process that a task can change and the next would inherit."""

    def __init__(self, io_priority: Callable[[], int]) -> None:
        self._io_priority = io_priority
        self.descriptors = []
        for name in _SHORT_FILES:
            # Skip a /proc file that this kernel does not provide.
            with suppress(OSError):
                self.descriptors.append(os.open(f"/proc/self/{name}", os.O_RDONLY))
        self._at_first = self._read()

    def are_unchanged(self) -> bool:
        """Return whether this process still has its initial priorities, limits and other settings
        that the next task would inherit.
        """
        return self._read() == self._at_first

    def _read(self) -> list[object]:
        """Return this process's current priorities, CPU affinity, mounts, cgroups and limits."""
        return [
            os.getpriority(os.PRIO_PROCESS, 0),
            os.sched_getscheduler(0),
            os.sched_getaffinity(0),
            self._io_priority(),
            read_file("/proc/self/mountinfo"),
            *(os.pread(descriptor, 16384, 0) for descriptor in self.descriptors),
        ]


def _is_only_process() -> bool:
    """Return whether this is the only process in its pid namespace.

    Checking for children would not be enough, because a process can join the namespace from
    outside.
    """
    try:
        os.kill(-1, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def _close_node_files(process: KeeperRuntime, *kept: int | None) -> None:
    """Close all files of the finished node.  The descriptors in `kept` stay open."""
    process.loop.clear_callbacks()
    # Garbage-collect this node's sockets now.  A socket that is collected later would close its old
    # descriptor number, which the next node might be using by then.
    gc.collect()
    # Redirect stderr to /dev/null by duplicating stdin, which already points there.
    os.dup2(0, 2)
    os.set_blocking(process.reads, True)
    close_inherited_descriptors(process.reads, process.writes, *process.loop.own_descriptors, *kept)
    os.chdir("/")

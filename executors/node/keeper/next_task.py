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

from cluster_reconciler.executors.node.keeper.logs import encoded
from cluster_reconciler.executors.node.keeper.main import ThisProcess, read_spec
from cluster_reconciler.executors.node.machine import close_inherited, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn

_SHORT_FILES = "cgroup", "limits", "oom_score_adj"
"""The files in /proc/self that show what a task inherits, and that one read returns whole."""


def keep_in_turn(mark: Callable[[bytes], None], io_priority: Callable[[], int]) -> NoReturn:
    """Supervise the nodes whose configurations arrive on standard input, one after another.

    `mark(folder)` must tag this process with the folder of its next node.  Between nodes, it gets
    an empty path.  `io_priority()` must return what `ionice` has set for this process.
    """
    spec, rest = read_spec()
    process, owner = ThisProcess(spec), spec["owner_pidfd"]
    if not (spec.get("may_stay") and os.getpid() == 1):
        process.keep(spec, rest)
        sys.exit()
    traits = _Traits(io_priority)
    while process.keep(spec, rest) and _is_alone() and traits.are_unchanged():
        _leave_node(process, owner, *traits.descriptors)
        mark(b"")
        os.write(process.writes, encoded({"t": "spare"}))
        poller = select.poll()
        for descriptor in (process.reads,) if owner is None else (process.reads, owner):
            poller.register(descriptor, select.POLLIN)
        if owner in dict(poller.poll()):
            break
        spec, rest = read_spec(process.reads)
        process.loop.stop_signal = None  # A signal between two nodes was meant for neither.
        mark(os.fsencode(spec["folder"]))
        process.claim(spec["folder"])
    sys.exit()


class _Traits:
    """Watches the settings of this process that a task can change and the next would inherit."""

    def __init__(self, io_priority: Callable[[], int]) -> None:
        self._io_priority = io_priority
        self.descriptors = []
        for name in _SHORT_FILES:
            with suppress(OSError):  # A kernel may lack it.
                self.descriptors.append(os.open(f"/proc/self/{name}", os.O_RDONLY))
        self._at_first = self._read()

    def are_unchanged(self) -> bool:
        return self._read() == self._at_first

    def _read(self) -> list[object]:
        return [
            os.getpriority(os.PRIO_PROCESS, 0),
            os.sched_getscheduler(0),
            os.sched_getaffinity(0),
            self._io_priority(),
            read_file("/proc/self/mountinfo"),
            *(os.pread(descriptor, 16384, 0) for descriptor in self.descriptors),
        ]


def _is_alone() -> bool:
    """Return whether this is the only process in its pid namespace.

    Checking for children would not be enough, because a process can join the namespace from
    outside.
    """
    try:
        os.kill(-1, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def _leave_node(process: ThisProcess, *kept: int | None) -> None:
    """Close all files of the finished node.  The descriptors in `kept` stay open."""
    process.loop.forget_all()
    gc.collect()  # A socket that is collected later would close a descriptor of the next node.
    os.dup2(0, 2)  # It is /dev/null by now.
    os.set_blocking(process.reads, True)
    close_inherited(process.reads, process.writes, *process.loop.own_descriptors, *kept)
    os.chdir("/")

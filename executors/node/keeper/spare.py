"""Lets a keeper that has run a short task stay alive as a *spare* for the next task.

A fork of Python, with its namespaces and the pages that it copies, costs several times as much as
a trivial task.  Only process 1 of a namespace stays, because only it knows that no process of the
earlier task is left.  `providers/process/spares.py` decides which task it gets, or ends it.

A keeper is not used again after an `exec`, or if its task has changed its mounts, limits, priority
or cgroup.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import sys

from cluster_reconciler.executors.node.keeper.logs import encoded
from cluster_reconciler.executors.node.keeper.main import keep_next, prepare_process, read_spec
from cluster_reconciler.executors.node.loop import STOP_SIGNALS
from cluster_reconciler.executors.node.machine import close_inherited, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn


def keep_in_turn(mark: Callable[[bytes], None]) -> NoReturn:
    """Supervise the nodes whose configurations arrive on standard input, one after another.

    `mark(folder)` must tag this process with the folder of its next node.  Between nodes, it gets
    an empty path.
    """
    spec, rest = read_spec()
    prepare_process(spec)  # First, or the limit that it sets would look like a task's change.
    traits = _traits() if spec.get("may_stay") and os.getpid() == 1 else None
    while (connection := keep_next(spec, rest)) is not None and traits:
        if not _is_alone() or _traits() != traits:
            break
        owner = spec["owner_pidfd"]
        _leave_node(connection, owner)
        mark(b"")
        os.write(1, encoded({"t": "spare"}))
        poller = select.poll()
        for descriptor in (0,) if owner is None else (0, owner):
            poller.register(descriptor, select.POLLIN)
        if owner in dict(poller.poll()):
            break
        spec, rest = read_spec()
        mark(os.fsencode(spec["folder"]))
    sys.exit()


def _traits() -> list[object]:
    """Return this process's priority, CPU affinity, mounts, cgroup and limits.  If a task has
    changed any of these, the process is not reused, because the next task would inherit the change.
    """
    names = "mountinfo", "cgroup", "limits", "oom_score_adj"
    scheduling = os.getpriority(os.PRIO_PROCESS, 0), os.sched_getaffinity(0)
    return [*scheduling, *(read_file(f"/proc/self/{name}") for name in names)]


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


def _leave_node(connection: int, owner: int | None) -> None:
    """Prepare this process for another node: close the finished node's files, and move the
    reconciler's connection back to standard input and output.
    """
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGCHLD, *STOP_SIGNALS):
        signal.signal(number, signal.SIG_DFL)
    gc.collect()  # A socket that is collected later would close a descriptor of the next node.
    os.dup2(0, 2)  # It is /dev/null by now.
    os.dup2(connection, 0)
    os.dup2(connection, 1)
    os.set_blocking(0, True)
    close_inherited(owner)
    os.chdir("/")

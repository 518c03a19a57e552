"""Sends a group's `stop_signal` to the main process of its command, and to no other.

A shell passes no signal on.  So the main process is the program that the command's shells wait for,
as in `cd site && nginx` or `./train.sh | tee log`, unless one of them has a `trap` for the signal.
"""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.steps import signal_process
from cluster_reconciler.executors.node.loop import NEVER, Loop
from cluster_reconciler.executors.node.machine import (
    child_pids,
    proc_stat_fields,
    read_proc,
    send_signal,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

SHELLS = (b"sh", b"ash", b"dash", b"bash", b"ksh", b"mksh", b"zsh", b"fish", b"csh", b"tcsh")
SCRIPT_DESCRIPTORS = (10, 255)
"""The file descriptors on which dash and bash keep the running script open."""
SCRIPT_BYTES_MAX = 1 << 20
POLL_S = 0.02
"""The seconds between checks whether a stopping command's main process has exited.  Polling is
needed because SIGCHLD reports only direct children.
"""
READERS_S = 1.0
"""The seconds that the later programs of a shell pipeline, such as `tee`, get to finish reading
after the main program has exited.
"""


def signal_main_program(loop: Loop, command: int, name: str, then: Callable[[], None]) -> None:
    """Signal only the program that a shell is currently running, and call `then` once that program
    has exited.

    `command` is the shell's pid, and `name` is a signal name such as "QUIT".  The shell itself is
    suspended.  For example, in `serve; cleanup`, only `serve` gets the signal, and `cleanup` does
    not start.
    """
    # Fall back to SIGTERM if this system lacks the signal.  For example, only Linux has SIGPWR.
    number = getattr(signal, f"SIG{name}", signal.SIGTERM)
    main = command
    readers: list[int] = []
    while _is_shell(main) and not _has_trap(main, name, number):
        send_signal(main, signal.SIGSTOP)
        started = [pid for pid in child_pids(main) if _is_alive(pid)]
        pipes = {_pipe_id(pid, 1) for pid in started} - {_pipe_id(main, 1)}
        readers += [pid for pid in started if _pipe_id(pid, 0) in pipes]
        if not (programs := [pid for pid in started if pid not in readers]):
            then()
            return
        # The last child is the main program; earlier ones run in the background.
        main = programs[-1]
    signal_process(main, number)
    # Resume the process in case it is suspended, so that it can handle the signal.
    send_signal(main, signal.SIGCONT)
    ended_at = NEVER

    def poll_main_process(now: float) -> float:
        """Call `then` once the signalled program has exited, after a short wait for readers of its
        output such as `tee`.  Return the seconds until the next poll.
        """
        nonlocal ended_at
        if ended_at == NEVER and not _is_alive(main):
            ended_at = now
        if now < ended_at or (now < ended_at + READERS_S and any(map(_is_alive, readers))):
            return POLL_S
        loop.ticks.remove(poll_main_process)
        then()
        return NEVER

    loop.ticks.append(poll_main_process)


def _is_shell(pid: int) -> bool:
    return os.path.basename(read_proc(pid, "cmdline").partition(b"\0")[0]) in SHELLS


def _has_trap(shell: int, name: str, number: int) -> bool:
    """Return whether the shell with pid `shell` has set a `trap` for the signal with this `name`
    and `number`.

    Usually it is enough to see in /proc that the shell catches the signal.  But shells always catch
    SIGINT, and bash with an EXIT trap catches all fatal signals.  In those two cases, this searches
    the script's source for the `trap` command.
    """
    status = re.search(rb"SigCgt:\s*(\w+)", read_proc(shell, "status"))
    caught = int(status[1], 16) << 1 if status else 0
    if not caught >> number & 1:
        return False
    if number != signal.SIGINT and not caught >> signal.SIGXCPU & 1:
        return True
    code = read_proc(shell, "cmdline")
    for descriptor in SCRIPT_DESCRIPTORS:
        path = f"/proc/{shell}/fd/{descriptor}"
        if os.path.isfile(path):
            with suppress(OSError), open(path, "rb") as script:
                code += script.read(SCRIPT_BYTES_MAX)
    after_trap = b"".join(re.split(rb"\btrap\s", code, maxsplit=1)[1:])
    last_words = rb"""\s['"]?((?i:(SIG)?%b)|%d)['"]?( +\w+)* *([;&|)#\n\0]|$)"""
    return re.search(last_words % (name.encode(), number), after_trap) is not None


def _pipe_id(pid: int, descriptor: int) -> object:
    """Return an id for the pipe on the process's descriptor, or a unique object if it is no pipe.

    Both ends of a pipe have the same id.
    """
    with suppress(OSError):
        target = os.readlink(f"/proc/{pid}/fd/{descriptor}")
        if target.startswith("pipe:"):
            return target
    return object()


def _is_alive(pid: int) -> bool:
    """Return whether the process is alive.  A zombie counts as dead, because a suspended shell does
    not reap its children.
    """
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    fields = proc_stat_fields(pid)
    # Count a zombie as alive if it has several threads (field 17).  A process shows as a zombie
    # once its first thread has exited, even while its other threads still run.
    return fields[:1] != [b"Z"] or int(fields[17]) > 1

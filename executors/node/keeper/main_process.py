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
from cluster_reconciler.executors.node.machine import children, read, send_signal, stat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

SHELLS = (b"sh", b"ash", b"dash", b"bash", b"ksh", b"mksh", b"zsh", b"fish", b"csh", b"tcsh")
SCRIPT_DESCRIPTORS = (10, 255)
"""The file descriptors on which dash and bash keep the running script open."""
SCRIPT_BYTES_MAX = 1 << 20
LOOK_S = 0.02
"""The seconds between checks whether a stopping command's main process has exited.  Polling is
needed because SIGCHLD reports only direct children.
"""
READERS_S = 1.0
"""The seconds that the later programs of a shell pipeline, such as `tee`, get to finish reading
after the main program has exited.
"""


def stop_main_first(loop: Loop, command: int, name: str, then: Callable[[], None]) -> None:
    """Signal only the program that a shell is currently running, and call `then` once that program
    has exited.

    `command` is the shell's pid, and `name` is a signal name such as "QUIT".  The shell itself is
    suspended.  For example, in `serve; cleanup`, only `serve` gets the signal, and `cleanup` does
    not start.
    """
    number = getattr(signal, f"SIG{name}", signal.SIGTERM)  # Only Linux has PWR.
    main = command
    readers: list[int] = []
    while _is_shell(main) and not _traps(main, name, number):
        send_signal(main, signal.SIGSTOP)
        started = [pid for pid in children(main) if _runs(pid)]
        pipes = {_pipe_of(pid, 1) for pid in started} - {_pipe_of(main, 1)}
        readers += [pid for pid in started if _pipe_of(pid, 0) in pipes]
        if not (programs := [pid for pid in started if pid not in readers]):
            then()
            return
        main = programs[-1]  # Those before it run in the background.
    signal_process(main, number)
    send_signal(main, signal.SIGCONT)  # A stopped process cannot act on a signal.
    ended_at = NEVER

    def look(now: float) -> float:
        nonlocal ended_at
        if ended_at == NEVER and not _runs(main):
            ended_at = now
        if now < ended_at or (now < ended_at + READERS_S and any(map(_runs, readers))):
            return LOOK_S
        loop.ticks.remove(look)
        then()
        return NEVER

    loop.ticks.append(look)


def _is_shell(pid: int) -> bool:
    return os.path.basename(read(pid, "cmdline").partition(b"\0")[0]) in SHELLS


def _traps(shell: int, name: str, number: int) -> bool:
    """Return whether the shell with pid `shell` has set a `trap` for the signal with this `name`
    and `number`.

    Usually it is enough to see in /proc that the shell catches the signal.  But shells always catch
    SIGINT, and bash with an EXIT trap catches all fatal signals.  In those two cases, this searches
    the script's source for the `trap` command.
    """
    status = re.search(rb"SigCgt:\s*(\w+)", read(shell, "status"))
    caught = int(status[1], 16) << 1 if status else 0
    if not caught >> number & 1:
        return False
    if number != signal.SIGINT and not caught >> signal.SIGXCPU & 1:
        return True
    code = read(shell, "cmdline")
    for descriptor in SCRIPT_DESCRIPTORS:
        path = f"/proc/{shell}/fd/{descriptor}"
        if os.path.isfile(path):
            with suppress(OSError), open(path, "rb") as script:
                code += script.read(SCRIPT_BYTES_MAX)
    after_trap = b"".join(re.split(rb"\btrap\s", code, maxsplit=1)[1:])
    last_words = rb"""\s['"]?((?i:(SIG)?%b)|%d)['"]?( +\w+)* *([;&|)#\n\0]|$)"""
    return re.search(last_words % (name.encode(), number), after_trap) is not None


def _pipe_of(pid: int, descriptor: int) -> object:
    """Return an id for the pipe on the process's descriptor, or a unique object if it is no pipe.

    Both ends of a pipe have the same id.
    """
    with suppress(OSError):
        target = os.readlink(f"/proc/{pid}/fd/{descriptor}")
        if target.startswith("pipe:"):
            return target
    return object()


def _runs(pid: int) -> bool:
    """Return whether the process is alive.  A zombie counts as dead, because a suspended shell does
    not reap its children.
    """
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    fields = stat(pid)
    return fields[:1] != [b"Z"] or int(fields[17]) > 1  # Its first thread may end before others.

"""Forks a standby process that can become a background reconciler without importing anything twice.

The fork comes before the command has loaded a shape file, taken a lock or started a thread.  So the
standby is like a new program that has done its imports.  It waits for the options that
`ReconcilerLaunch` would give to a new program, and exits if none come.  `ps` shows it with its
parent's command line.
"""

import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple


class Standby(NamedTuple):
    """A process forked in advance to become the background reconciler, and a socket to it."""

    pid: int
    channel: socket.socket

    def become_reconciler(self, arguments: Sequence[str]) -> None:
        """Tell the process that was forked in advance to manage a run, with these `up` options."""
        # Ignore a dead standby process, because the caller will find the socket closed.
        with suppress(OSError):
            self.channel.sendall(json.dumps([*arguments]).encode() + b"\n")

    def wait(self) -> None:
        """Wait until the process that was forked to become the reconciler has exited."""
        # `waitpid` fails if this program was started with SIGCHLD ignored.
        with suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


_WAITING: list[Standby] = []


def fork_standby() -> tuple[int, list[str]] | None:
    """Fork a standby: a process that waits to become the background reconciler.

    In the parent, return None, also if forking is unsafe and was skipped.  In the child, block
    until the parent sends the options of `up`.  Then return the descriptor for reporting the
    startup, and those options.
    """
    try:
        # Fork only on Linux and with a single thread.  The system libraries of macOS and the locks
        # of other threads do not survive a fork.
        if sys.platform != "linux" or len(os.listdir("/proc/self/task")) > 1:
            return None
        if _has_imported_project_modules():
            return None
        ours, theirs = socket.socketpair()
    except OSError:
        return None
    with theirs:
        try:
            pid = os.fork()
        except OSError:
            ours.close()
            return None
        if pid:
            _WAITING.append(Standby(pid, ours))
            return None
        ours.close()
        arguments = _detach_and_await_arguments(theirs)
        return theirs.detach(), arguments


def take_standby() -> Standby | None:
    """Hand the pre-forked reconciler process to the caller, or return None if there is none.

    The caller must close the process's socket, and reap the process.
    """
    return _WAITING.pop() if _WAITING else None


def stop_unused_standby() -> None:
    """End the pre-forked reconciler process, if nobody has used it."""
    if unused := take_standby():
        unused.channel.close()
        unused.wait()


def _has_imported_project_modules() -> bool:
    """Return whether this process has imported a module from the user's folder, `sys.path[0]`.

    For example, under `python -m`, a project's own `secrets.py` shadows the standard module.
    """
    if sys.flags.safe_path:
        return False
    folder = os.path.abspath(sys.path[0])
    return any(
        getattr(module, "__file__", None) in {f"{folder}/{name}.py", f"{folder}/{name}/__init__.py"}
        for name, module in sys.modules.copy().items()
        if "." not in name
    )


def _detach_and_await_arguments(channel: socket.socket) -> list[str]:
    """Detach this process, and return the options that its parent sends.  Exit if it sends none."""
    try:
        _detach()
        with channel.makefile("rb") as lines:
            arguments: list[str] = json.loads(lines.readline())
    except BaseException:  # noqa: BLE001 - the standby must never go on with its parent's command
        os._exit(0)
    return arguments


def _detach() -> None:
    """Leave the caller's session, terminal and pipes."""
    os.setsid()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for standard in range(3):
        os.dup2(nowhere, standard)
    os.close(nowhere)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        # Ignore errors, because the list includes `listdir`'s own descriptor, which is now closed.
        with suppress(OSError):
            # Close only the descriptors that this program inherited at startup.  The others belong
            # to Python objects such as files and sockets, which close them later.
            if descriptor > 2 and os.get_inheritable(descriptor):
                os.close(descriptor)
    if not sys.flags.safe_path:
        # Drop the caller's directory, as `python -P` does, so that its files cannot shadow a
        # library.
        del sys.path[0]

"""Forks a standby process that can become a background reconciler without importing anything twice.

The fork comes before the command has loaded a shape file, taken a lock or started a thread.  So the
standby is like a new program that has done its imports.  It waits for the options that `Launch`
would give to a new program, and exits if none come.  `ps` shows it with its parent's command line.
"""

import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple


class Standby(NamedTuple):
    """Holds a forked process that waits for its options, and the socket that leads to it."""

    pid: int
    channel: socket.socket

    def begin(self, arguments: Sequence[str]) -> None:
        """Make the process a reconciler with these options of `up`."""
        with suppress(OSError):  # If it has died, the caller finds the socket closed.
            self.channel.sendall(json.dumps([*arguments]).encode() + b"\n")

    def wait(self) -> None:
        """Wait until the process has ended."""
        with suppress(ChildProcessError):  # The caller of this program may ignore SIGCHLD.
            os.waitpid(self.pid, 0)


_WAITING: list[Standby] = []


def fork() -> tuple[int, list[str]] | None:
    """Fork a standby process if that is safe, and return None.

    In the standby itself, return once it is needed, with the descriptor on which it must report its
    start, and with its options.
    """
    try:
        # The system libraries of macOS do not survive a fork, and nor do the locks of threads.
        if sys.platform != "linux" or len(os.listdir("/proc/self/task")) > 1:
            return None
        if _has_imported_callers_files():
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
        arguments = _await_arguments(theirs)
        return theirs.detach(), arguments


def take() -> Standby | None:
    """Return the standby process, if any.  The caller must close its socket, and reap it."""
    return _WAITING.pop() if _WAITING else None


def dismiss() -> None:
    """End the standby process, unless it has been taken."""
    if unused := take():
        unused.channel.close()
        unused.wait()


def _has_imported_callers_files() -> bool:
    """Return whether a module has come from the folder that `python -P` would not search.

    Under `python -m`, a project's own `secrets.py` takes the place of Python's.
    """
    if sys.flags.safe_path:
        return False
    folder = os.path.abspath(sys.path[0])
    return any(
        getattr(module, "__file__", None) in {f"{folder}/{name}.py", f"{folder}/{name}/__init__.py"}
        for name, module in sys.modules.copy().items()
        if "." not in name
    )


def _await_arguments(channel: socket.socket) -> list[str]:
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
        with suppress(OSError):  # The listing includes its own descriptor.
            # What Python has opened is not inheritable, and belongs to an object that closes it.
            if descriptor > 2 and os.get_inheritable(descriptor):
                os.close(descriptor)
    if not sys.flags.safe_path:
        del sys.path[0]  # As with `python -P`: the caller's files must not hide a library.

"""Locks a run, because two processes that drive the same run would destroy each other's nodes.

There are two locks, because each has a weakness.  A lock file names its holder and works on a
shared disk, but somebody may delete it.  An abstract socket name cannot be deleted, but works on
one machine only.  The kernel releases both when the process ends.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import socket
import sys
import weakref
from pathlib import Path
from time import monotonic, sleep

from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.messages import RunId

LINGER_S = 2.0
"""The seconds to keep trying to retake a lock that this process has just released.  A newly forked
child may still hold the lock through an inherited descriptor, until it calls `exec`.
"""


class RunHeld(Exception):
    """Raised when the run's lock is already held."""

    pid: int | None = None
    """The id of the process that holds the lock, or None if it is unknown."""


class RunFileLock:
    """A file lock that keeps other processes from managing the same run.  Closing it does not
    remove the file.
    """

    def __init__(self, path: Path) -> None:
        """Take the lock at `path`.  Callers should use `lock_run` instead."""
        self._path = path
        self._descriptor = _open_and_lock(path)
        self._name: socket.socket | None = None
        _held.add(self)
        try:
            self._name = _bind_lock_socket(path)
            os.ftruncate(self._descriptor, 0)
            # The lock works without the pid, so ignore a full disk.
            with contextlib.suppress(OSError):
                os.write(self._descriptor, f"{os.getpid()}\n".encode())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the lock.  Calling this more than once is harmless."""
        if self._name is not None:
            self._name.close()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
            _closed_at[self._path] = monotonic()


_held: weakref.WeakSet[RunFileLock] = weakref.WeakSet()
_closed_at: dict[Path, float] = {}


def _close_inherited_locks() -> None:
    """Close inherited locks in a forked child, so that they do not outlive the parent."""
    for lock in tuple(_held):
        lock.close()
    _closed_at.clear()


os.register_at_fork(after_in_child=_close_inherited_locks)


def lock_run(state_dir: Path, run_id: RunId) -> RunFileLock:
    """Lock the run for this process.  Raises OSError, or RunHeld, which names the holder."""
    path = state_dir / f"run-{run_id}.lock"
    until = _closed_at.pop(path, -LINGER_S) + LINGER_S
    while monotonic() < until:
        with contextlib.suppress(RunHeld):
            return RunFileLock(path)
        sleep(0.01)
    return RunFileLock(path)


def _open_and_lock(path: Path) -> int:
    """Lock the file at `path`, and return its open descriptor.  Raises RunHeld if it is already
    locked.

    If the file is deleted or replaced between opening and locking it, this tries again.
    """
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(descriptor), path.stat()):
                    return descriptor
        except BlockingIOError as error:
            holder = os.read(descriptor, 64).decode("ascii", "replace").strip() or "unknown"
            os.close(descriptor)
            raise _run_held_error(holder, path) from error
        except BaseException:
            os.close(descriptor)
            raise
        # The file was removed before we locked it, so try again.
        os.close(descriptor)


def _run_held_error(holder: str, path: Path) -> RunHeld:
    """Build the error which says that the process with the id `holder` has already locked the
    run.
    """
    is_own = holder == str(os.getpid())
    who, end = ("this program", "close that cluster") if is_own else (f"process {holder}", "end it")
    error = RunHeld(
        f"{who} already manages this run (run id {path.stem.removeprefix('run-')}): "
        f"{end} first, or give this cluster a `run_id` or a name of its own"
    )
    error.pid = int(holder) if holder.isdecimal() else None
    return error


def _bind_lock_socket(path: Path) -> socket.socket | None:
    """Take a second lock that still holds if someone deletes the lock file at `path`.

    The lock is a bound abstract Unix socket, which is returned.  Only Linux has those, so the
    result is None elsewhere.  Raises RunHeld if another process has the lock.

    The socket's name depends on the mount namespace as well as on `path`, because the same path can
    mean different files in two containers.
    """
    if sys.platform != "linux":
        return None
    files = os.readlink("/proc/self/ns/mnt")
    digest = hashlib.sha256(f"{files} {path}".encode("utf-8", "surrogateescape")).hexdigest()
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        bound.bind(f"\0cluster-reconciler/{digest}")
    except OSError as error:
        bound.close()
        if error.errno != errno.EADDRINUSE:
            raise
        raise RunHeld(
            f"the lock file {path} was replaced, and another process on {THIS_MACHINE} already "
            "manages this run; stop that process first"
        ) from error
    return bound

"""Stops the processes that `exec` has started on a node when that node ends.

The reaper of each command (see `command.py`) locks a file in FOLDER/visits for as long as it has
processes, and ends them when that file is gone.  So it needs no reconciler, and any later one can
stop it.  The file's name is also a marker in the environment of those processes, in case the reaper
is killed.
"""

from __future__ import annotations

import fcntl
import os
import signal
import time
from contextlib import ExitStack, suppress

from cluster_reconciler.executors.node.machine import marked, names_in, read_record, send_signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

EXEC_VARIABLE = "CLUSTER_RECONCILER_VISIT"
END_S = 3.0
"""The seconds to wait for a node's `exec` sessions to exit when the node is stopped."""
_RECORDS, _STATE_FILE, _LIFE_FILE = "visits", "state.json", "life.json"
"""Three names in a node's folder.  `_RECORDS` is the subfolder with a lock file for each running
`exec` command.  The two files have the node's state, and the record of its command's latest start.

The keeper defines the files' names too, but an `exec` process cannot import its modules.
"""


class ExecLock:
    """The lock file that registers a running `exec` command.  Deleting it stops the command."""

    def __init__(self, folder: str) -> None:
        self.key = os.urandom(8).hex()
        self._folder, self._path = folder, os.path.join(folder, _RECORDS, self.key)
        self._earlier_end = _last_state(folder)
        self._watched = folder  # If the disk takes no file, a command must run to make room.
        with suppress(OSError):
            with suppress(FileExistsError):
                os.mkdir(os.path.dirname(self._path), 0o700)
            fcntl.flock(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_SH)
            self._watched = self._path

    def is_over(self) -> bool:
        """Return whether the `exec` command must end, because its node was stopped or removed.

        That includes a node that stopped itself after waiting in vain for a reconciler.
        """
        try:
            os.lstat(self._watched)
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        state = _last_state(self._folder)
        return state not in (None, self._earlier_end) and not _ends_by_itself(state or {})

    def remove(self) -> None:
        """Delete the lock file.  Call this once all of the command's processes have exited."""
        with suppress(OSError):
            os.unlink(self._path)


def end_commands(*folders: str, is_removed: bool) -> None:
    """Stop the `exec` commands of the nodes in these folders, and wait for them to exit.

    A node whose own command ended by itself is skipped, so that the user can investigate a crash.
    With `is_removed`, the nodes are being removed, and none is skipped.
    """
    locks = {}
    with ExitStack() as stack:
        for folder in folders:
            records = os.path.join(folder, _RECORDS)
            keys = names_in(records)
            if keys and not is_removed and _has_ended_by_itself(folder):
                continue
            for key in keys:
                with suppress(OSError):
                    locks[key] = stack.enter_context(open(os.path.join(records, key), "r+b"))
                    os.unlink(os.path.join(records, key))
        deadline = time.monotonic() + END_S
        for lock in locks.values():
            _wait_until_free(lock.fileno(), deadline)
    # A free lock does not prove that the processes are gone: their reaper may have been killed.
    deadline = time.monotonic() + END_S
    while locks and time.monotonic() < deadline:
        if not (survivors := marked(locks, EXEC_VARIABLE)):
            return
        for pid in (pid for pids in survivors.values() for pid in pids):
            send_signal(pid, signal.SIGKILL)
        time.sleep(0.005)


def _wait_until_free(lock: int, deadline: float) -> None:
    while time.monotonic() < deadline:
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(0.005)


def _last_state(folder: str) -> dict[str, Any] | None:
    """Return the last state that the node's supervisor (keeper) saved, or None if the supervisor
    has not ended.
    """
    state = read_record(folder, _STATE_FILE)
    try:
        os.kill(state["pids"]["keeper"], 0)
    except ProcessLookupError:
        return state
    except (OSError, LookupError, TypeError, OverflowError):
        pass
    return state if state.get("stage") == "ended" else None


def _has_ended_by_itself(folder: str) -> bool:
    # A local job that succeeds at once saves no state.
    return _ends_by_itself(read_record(folder, _STATE_FILE) or read_record(folder, _LIFE_FILE))


def _ends_by_itself(state: dict[str, Any]) -> bool:
    """Return whether the node's saved state shows that its command ended without a
    request to stop.
    """
    end = state.get("end")
    return isinstance(end, dict) and end.get("cause") in ("exit", "check", "start", "time_limit")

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

from cluster_reconciler.executors.node.machine import (
    names_in,
    pids_by_marked_folder,
    read_json_object,
    send_signal,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

EXEC_VARIABLE = "CLUSTER_RECONCILER_VISIT"
EXIT_WAIT_S = 3.0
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
        self._earlier_end = _state_of_ended_keeper(folder)
        # The command ends when the path `_watched` disappears.  That is normally the lock file.
        # Fall back to the node's folder if the lock file cannot be created, so that `exec` still
        # works on a full disk.
        self._watched = folder
        with suppress(OSError):
            with suppress(FileExistsError):
                os.mkdir(os.path.dirname(self._path), 0o700)
            fcntl.flock(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_SH)
            self._watched = self._path

    def must_end(self) -> bool:
        """Return whether the `exec` command must end, because its node was stopped or removed.

        That includes a node that stopped itself because no reconciler connected in time.
        """
        try:
            os.lstat(self._watched)
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        state = _state_of_ended_keeper(self._folder)
        return state not in (None, self._earlier_end) and not _shows_unrequested_end(state or {})

    def remove(self) -> None:
        """Delete the lock file.  Call this once all of the command's processes have exited."""
        with suppress(OSError):
            os.unlink(self._path)


def has_exec_commands(folder: str) -> bool:
    """Return whether an `exec` command may be running on the node in `folder`."""
    return bool(names_in(os.path.join(folder, _RECORDS)))


def stop_exec_commands(*folders: str, is_removed: bool) -> None:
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
        deadline = time.monotonic() + EXIT_WAIT_S
        for lock in locks.values():
            _wait_for_lock(lock.fileno(), deadline)
    # Kill any survivors.  The process that supervised a command and held its lock may have been
    # killed, so a free lock does not prove that the command is gone.
    deadline = time.monotonic() + EXIT_WAIT_S
    while locks and time.monotonic() < deadline:
        if not (survivors := pids_by_marked_folder(locks, EXEC_VARIABLE)):
            return
        for pid in (pid for pids in survivors.values() for pid in pids):
            send_signal(pid, signal.SIGKILL)
        time.sleep(0.005)


def _wait_for_lock(lock: int, deadline: float) -> None:
    """Wait until this process can lock the open file `lock`, or until `deadline`."""
    while time.monotonic() < deadline:
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(0.005)


def _state_of_ended_keeper(folder: str) -> dict[str, Any] | None:
    """Return the last state that the node's supervisor (keeper) saved, or None if the supervisor
    has not ended.
    """
    state = read_json_object(folder, _STATE_FILE)
    try:
        os.kill(state["pids"]["keeper"], 0)
    except ProcessLookupError:
        return state
    except (OSError, LookupError, TypeError, OverflowError):
        pass
    return state if state.get("stage") == "ended" else None


def _has_ended_by_itself(folder: str) -> bool:
    """Return whether the command of the node in `folder` ended without a request to stop."""
    # Read `life.json` if the keeper has no state file.  A local job that succeeds at once does not
    # write that state file.
    return _shows_unrequested_end(
        read_json_object(folder, _STATE_FILE) or read_json_object(folder, _LIFE_FILE)
    )


def _shows_unrequested_end(state: dict[str, Any]) -> bool:
    """Return whether the node's saved state shows that its command ended without a
    request to stop.
    """
    end = state.get("end")
    return isinstance(end, dict) and end.get("cause") in ("exit", "check", "start", "time_limit")

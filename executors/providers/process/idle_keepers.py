"""Keepers that wait for another task; see `executors/node/keeper/next_task.py`."""

import os
import resource
import threading
from collections.abc import Hashable
from time import monotonic

from msgspec import Struct

from cluster_reconciler.executors.providers.process.kept import START_FILE
from cluster_reconciler.executors.providers.process.spawning import KeeperProcess

WAIT_SECONDS = 1.0
IDLE_MAX, FILES_FOR_ONE = 64, 128
"""The limits on idle supervisor processes that wait for reuse: at most `IDLE_MAX`, and at most
the limit on open files divided by `FILES_FOR_ONE`, since each keeps descriptors open.
"""


class _IdleKeeper(Struct, frozen=True, eq=False):
    """A keeper that has finished its task in `directory`, and can be reused for a similar task."""

    keeper: KeeperProcess
    kind: Hashable
    directory: str
    since: float


class IdleKeepers:
    """A thread-safe pool of idle supervisor processes (keepers) that can be reused for further
    tasks.
    """

    def __init__(self) -> None:
        self._waiting: list[_IdleKeeper] = []
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def has_capacity(self) -> bool:
        """Return whether the pool has room for another idle supervisor process."""
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return len(self._waiting) < min(IDLE_MAX, files // FILES_FOR_ONE)

    def add(self, keeper: KeeperProcess, kind: Hashable, directory: str) -> None:
        """Keep the idle supervisor process `keeper` for reuse by a later task.

        `kind` is a key for the process's settings, which that task must match.  `directory` is
        where its last task ran.
        """
        with self._lock:
            self._waiting.append(_IdleKeeper(keeper, kind, directory, monotonic()))

    def take(self, kind: Hashable) -> KeeperProcess | None:
        """Take an idle supervisor process for reuse.  `kind` is a key for the settings that it must
        have.  Return None if none is available.

        A process is not available until its previous task's `start.json` is deleted.  That file has
        its pid, so a restarted reconciler could kill it while cleaning up the old task.
        """
        for idle in tuple(self._waiting):
            is_free = idle.kind == kind and not os.path.lexists(f"{idle.directory}/{START_FILE}")
            if is_free and self._remove(idle):
                if idle.keeper.process.poll() is None:
                    return idle.keeper
                idle.keeper.discard()
        return None

    def stop_idle(self, *, ends_all: bool = False) -> None:
        """Stop the pool's processes that have been idle for `WAIT_SECONDS`, or all of them with
        `ends_all`.
        """
        for idle in tuple(self._waiting):
            if (ends_all or monotonic() - idle.since >= WAIT_SECONDS) and self._remove(idle):
                idle.keeper.discard()

    def _remove(self, idle: _IdleKeeper) -> bool:
        """Take this keeper off the list of idle keepers, and return whether it was on the list."""
        with self._lock:
            if is_there := idle in self._waiting:
                self._waiting.remove(idle)
            return is_there

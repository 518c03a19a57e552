"""Keeps the logs of each local node's most recently ended commands in the folder `ended`.

Each node has its own limit, so nodes that crash in a loop do not push out the logs of another.
"""

import os
import stat
import threading
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from cluster_reconciler.executors.node.keeper.logs import KEEPER_LOG
from cluster_reconciler.executors.providers.process.files import remove_tree

LIVES_MAX = 5
BYTES_MAX = 32 * 1024 * 1024
"""The size limit for all archived logs of one node.  The logs of the node's latest attempt are kept
even if they exceed the limit.
"""
DAYS_MAX = 7
AGE_CHECK_INTERVAL_S = 3600.0
LISTING_S = 5.0
"""The seconds for which the listing of the folder with ended nodes' logs is cached.  After a run
with many tasks, that folder has thousands of entries.
"""

ARCHIVED_LOGS = ("stdout.log", "stdout.log.1", "stderr.log", "stderr.log.1", KEEPER_LOG, "shim.log")
"""The names of the log files that are archived when a node ends.  Only version 0.1.0 wrote
`shim.log`.
"""


class EndedLogArchive:
    """Keeps the logs of ended nodes for a limited time, in folders named
    RUN-NODE-HASH-ATTEMPT-TIME.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._next_age_check = self._next_listing = 0.0
        self._names: defaultdict[str, set[str]] = defaultdict(set)
        """The names of each node's log folders.  Some may have been deleted since."""
        self._lock = threading.Lock()

    def new_archive_path(self, name: str) -> Path:
        """Return a new folder path for archiving the logs of the node directory `name`.  It
        includes the current time, because a later run may use the same name.
        """
        self.folder.mkdir(exist_ok=True, mode=0o700)
        return self.folder / f"{name}-{_timestamp_suffix()}"

    def archive(self, lease: Path, names: set[str]) -> None:
        """Save a finished node's logs by moving them from its directory, `lease`, to the log
        archive.  Also delete old logs from the archive.

        The caller lists the directory's files in `names`, and this method removes the moved ones
        from that set.  Raises OSError.
        """
        if time.monotonic() >= self._next_age_check:
            self._next_age_check = time.monotonic() + AGE_CHECK_INTERVAL_S
            with suppress(FileNotFoundError):
                self._remove_expired_logs()
        logs = [
            log for log in ARCHIVED_LOGS if log in names and _is_nonempty_file(f"{lease}/{log}")
        ]
        if not logs:
            return
        name = f"{lease.parent.name}-{lease.name}"
        kept = self.new_archive_path(name)
        kept.mkdir(exist_ok=True, mode=0o700)
        for log in logs:
            os.replace(f"{lease}/{log}", f"{kept}/{log}")
            names.remove(log)
        with suppress(OSError):
            self._delete_oldest_over_limit(name.rpartition("-")[0], kept)

    def _delete_oldest_over_limit(self, node: str, newest: Path) -> None:
        """Delete the node's oldest archived logs until their number and size are within the limits.
        The folder `newest` always stays, even if the clock was set back.
        """
        with self._lock:
            if time.monotonic() >= self._next_listing:
                self._names.clear()
                for name in os.listdir(self.folder):
                    self._names[name.rsplit("-", 2)[0]].add(name)
                self._next_listing = time.monotonic() + LISTING_S
            names = self._names[node]
            names.add(newest.name)
            if len(names) == 1:
                return
            names -= {name for name in names if not os.path.lexists(self.folder / name)}
            paths = [self.folder / name for name in names]
        lives = sorted(
            paths,
            key=lambda life: (life == newest, life.lstat().st_mtime_ns, life.name),
            reverse=True,
        )
        size = 0
        for index, life in enumerate(lives):
            size += sum(log.lstat().st_size for log in life.glob("*.log*"))
            if index >= LIVES_MAX or (index and size > BYTES_MAX):
                remove_tree(life)

    def _remove_expired_logs(self) -> None:
        oldest = time.time() - DAYS_MAX * 86_400
        for path in tuple(self.folder.iterdir()):
            # One undeletable folder must not prevent the removal of the others.
            with suppress(OSError):
                if path.lstat().st_mtime < oldest:
                    remove_tree(path)


def _is_nonempty_file(path: str) -> bool:
    with suppress(FileNotFoundError):
        info = os.lstat(path)
        return stat.S_ISREG(info.st_mode) and info.st_size > 0
    return False


def _timestamp_suffix() -> str:
    """Return the UTC time for the name of an archived log folder, such as "20250131T120000"."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%S}"

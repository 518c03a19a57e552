"""Manages the folder with the pickled calls of a run, which one executor at a time may use."""

import fcntl
import os
import shutil
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.functions import call_files
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    active_run_folders,
    runs_dir,
)
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError

UNUSED_S = 3600.0
"""The seconds to keep a folder that no run uses, as its run may be starting."""

_locks: dict[CallFolder, int] = {}


class CallFolder:
    """The folder that stores a run's pickled calls, locked for use by one executor.

    The lock is held until `release` is called or the process ends.
    """

    def __init__(self, name: str, here: Path) -> None:
        """Create and lock the folder of the run `name` in `here`.  Raises RequestRefused."""
        try:
            digest = sha256(ascii((name, str(here))).encode()).hexdigest()[:16]
            self.path = runs_dir().with_name("calls") / digest
            make_private_folder(self.path)
            _locks[self] = os.open(self.path, os.O_RDONLY)
            _lock(_locks[self])
            os.utime(self.path)
        except BlockingIOError:
            os.close(_locks.pop(self))
            cause = f"another executor is using the name {name}, in this program or another"
            advice = "call shutdown() on the earlier one, or use `with`, which does so at its end"
            raise RequestRefused(f"{cause}; {advice}") from None
        except (OSError, ProviderError) as error:
            if self in _locks:
                os.close(_locks.pop(self))
            advice = "set XDG_STATE_HOME to another folder"
            raise RequestRefused(
                f"the function calls cannot be stored: {error}; {advice}"
            ) from None

    def active_run(self) -> RunFolder | None:
        """Return the run that gets its calls from this folder, if that run has not ended."""
        return _run_using_folder(self.path)

    def remove(self, call: str) -> None:
        """Delete the stored pickle of a function call, which is not needed after its success."""
        call_files.remove(self.path / call)

    def release(self) -> None:
        """Unlock the folder, and delete its pickled calls unless a run still uses them.

        Old folders that no run uses, such as those of killed scripts, are deleted too.
        """
        with suppress(OSError):
            for folder in self.path.parent.iterdir():
                is_due = folder == self.path or time.time() - folder.stat().st_mtime > UNUSED_S
                if is_due and not _run_using_folder(folder):
                    shutil.rmtree(folder, ignore_errors=True)
        os.close(_locks.pop(self))


def _lock(descriptor: int) -> None:
    """Lock an open file exclusively.  Raises BlockingIOError if it stays locked for 0.5 s."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        # Retry once, because the reconciler might be holding the lock for a moment.  That is how it
        # tests whether a `ClusterExecutor` still uses this folder.
        time.sleep(0.5)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _run_using_folder(folder: Path) -> RunFolder | None:
    """Return the run whose shape file refers to this folder of pickled calls, or None."""
    for run in active_run_folders():
        with suppress(OSError):
            if f"/calls/{folder.name}/".encode() in Path(run.origin().own_file or "").read_bytes():
                return run
    return None


def _close_inherited_locks() -> None:
    """In a forked child, close the inherited descriptors that lock the folders of pickled calls."""
    while _locks:
        os.close(_locks.popitem()[1])


# A forked child inherits the locks on the call folders, so close them there.  Otherwise a child
# that outlives a killed script would keep the script from starting again.
os.register_at_fork(after_in_child=_close_inherited_locks)

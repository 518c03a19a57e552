"""Distinguishes the outputs that a container's command wrote from files that existed before.

This does the work of `node/written.py` with what a stopped container can tell: names and times.
"""

import posixpath
from collections.abc import Mapping
from datetime import datetime
from os import fsdecode

from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk


class WrittenFileDetector:
    """Tells which files a job has written, by comparing with the state before its first try.

    Methods raise ProviderError.
    """

    def __init__(self, disk: ContainerDisk) -> None:
        found = disk.read_state_file("found")
        words = fsdecode(found.data).split("\0") if found else []
        self._disk = disk
        # The file `found` is written as the job's first try starts, so its mtime is that time.
        self._began = found.changed if found else 0.0
        self._files = {word.removeprefix("./") for word in words if word.startswith("./")}
        self._complete = [word.removeprefix("/") for word in words if word.startswith("/")]

    def is_any_written(self, files: Mapping[str, float]) -> bool:
        """Return whether the job has written any of `files`, which maps paths to their mtimes."""
        for name, time in files.items():
            is_new = name not in self._files and any(
                glob_covers(glob, name) for glob in self._complete
            )
            if is_new or time > self._began + 1:
                return True
        # The times in `files` are whole seconds, which is too coarse for a file that changed within
        # a second of the job's start.  Ask Docker for the exact mtimes of those files.
        close = (name for name, time in files.items() if time > self._began - 1)
        return any(self._exact_mtime(name) >= self._began for name in close)

    def _exact_mtime(self, name: str) -> float:
        """Return the mtime of a container's file with fractions of a second, or 0 if missing."""
        info = self._disk.stat(posixpath.join(self._disk.folder, name))
        if info and info.get("linkTarget"):
            info = self._disk.stat(info["linkTarget"])
        return datetime.fromisoformat(info["mtime"]).timestamp() if info else 0.0

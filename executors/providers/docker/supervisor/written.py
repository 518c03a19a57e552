"""Tells the outputs that a container's command has written from those that were there before it.

This does the work of `node/written.py` with what a stopped container can tell: names and times.
"""

import posixpath
from collections.abc import Mapping
from datetime import datetime
from os import fsdecode

from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.providers.docker.disk import Disk


class Before:
    """Compares a container's files with those before its first try.  Raises ProviderError."""

    def __init__(self, disk: Disk) -> None:
        found = disk.note("found")
        dated = found or disk.note("before")  # An older release has written only this.
        words = fsdecode(found.data).split("\0") if found else []
        self._disk = disk
        self._began = dated.changed if dated else 0.0
        self._files = {word.removeprefix("./") for word in words if word.startswith("./")}
        self._complete = [word.removeprefix("/") for word in words if word.startswith("/")]

    def has_written(self, files: Mapping[str, float]) -> bool:
        """Return whether a try has written any of the files, given with their times in a tar."""
        for name, time in files.items():
            is_new = name not in self._files and any(covers(glob, name) for glob in self._complete)
            if is_new or time > self._began + 1:
                return True
        # A tar has only whole seconds.
        close = (name for name, time in files.items() if time > self._began - 1)
        return any(self._time_of(name) >= self._began for name in close)

    def _time_of(self, name: str) -> float:
        info = self._disk.stat(posixpath.join(self._disk.folder, name))
        if info and info.get("linkTarget"):
            info = self._disk.stat(info["linkTarget"])
        return datetime.fromisoformat(info["mtime"]).timestamp() if info else 0.0

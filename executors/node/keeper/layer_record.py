"""Records from what a node's layer was installed, and which files that has left in its copy.

The record lies beside the layer.  Those files are neither a command's results nor a setup's, and
they change whenever new code is installed, also in the turn of a task on a reused machine.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encoded, write_atomically
from cluster_reconciler.executors.node.machine import LAYER_FOLDER, names_in, read_file, read_record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator

RECORD_FILE = "layer.json"
OF_FOLDER = [0, 0, 0]
"""The signature of every folder, which thus does not change when a file is added to it."""
_COMPILED = ".so", ".dylib", ".a", ".o", ".c", ".cpp", ".pyc"


def signature(info: os.stat_result) -> list[int]:
    """Return the file's mode, size and mtime, to detect changes.

    The mtime of an empty file is ignored, because tools touch their lock files.
    """
    if stat.S_ISDIR(info.st_mode):
        return OF_FOLDER
    return [info.st_mode, info.st_size, info.st_size and info.st_mtime_ns]


class LayerRecord:
    """The record of the layer that the node or task in `folder` uses.  Writing raises OSError."""

    def __init__(self, folder: str) -> None:
        is_inherited = os.path.islink(os.path.join(folder, LAYER_FOLDER))
        self._folder = folder
        self._owner = os.path.dirname(folder) if is_inherited else folder
        record = read_record(self._owner, RECORD_FILE)
        self.source: str = record.get("source", "")
        """What the layer was installed from, or "" if it must be installed again."""
        self.files: dict[str, list[int]] = record.get("files", {})
        """The signatures of what builds have made or changed, by path in the working folder."""
        self._before: dict[str, list[int]] = {}
        self._searched: set[str] = set()

    def is_built(self, work: str, path: str) -> bool:
        """Return whether the file in the working folder is as a build has left it."""
        if path in self.files:
            with suppress(OSError):
                return self.files[path] == signature(os.lstat(os.path.join(work, path)))
        return False

    def outdate(self) -> None:
        """Have the next command install the layer again."""
        if self.source:
            self._save("")

    def remove_compiled(self, work: str) -> None:
        """Remove what earlier builds have compiled.

        An old extension would hide a module that has replaced it.  And make and Cython compare
        times, while an edited source comes with the time of its edit, by another clock.
        """
        for path in self.files.keys() - self._copied():
            if path.endswith(_COMPILED) and self.is_built(work, path):
                with suppress(OSError):
                    os.unlink(os.path.join(work, path))

    def begin_build(self, work: str) -> None:
        """Prepare the working folder for a build, and note what is in it."""
        self.outdate()
        self.remove_compiled(work)
        # Other folders hold inputs and results, perhaps millions.
        for path in (*self._copied(), *self.files):
            above = path
            while above and above not in self._searched:
                self._searched.add(above)
                above = os.path.dirname(above)
        self._before = dict(_signatures(work, self._searched.__contains__))

    def end_build(self, work: str, source: str) -> None:
        """Record what has changed since `begin_build`.  `source` is "" if the build has failed."""
        after = _signatures(work, lambda path: path in self._searched or path not in self._before)
        self.files = {
            path: found
            for path, found in after
            if found != self._before.get(path) or found == self.files.get(path)
        }
        self._save(source)

    def _copied(self) -> set[str]:
        # The record of `delivery.deliver`.  That module is not sent with a keeper.
        return set(os.fsdecode(read_file(os.path.join(self._folder, "code.list"))).split("\0"))

    def _save(self, source: str) -> None:
        self.source = source
        record = {"source": source, "files": self.files}
        write_atomically(os.path.join(self._owner, RECORD_FILE), encoded(record))


def _signatures(
    work: str, enters: Callable[[str], bool], above: str = ""
) -> Iterator[tuple[str, list[int]]]:
    for name in names_in(f"{work}/{above}"):
        path = above + name
        with suppress(OSError):
            found = signature(os.lstat(f"{work}/{path}"))
            yield path, found
            if found == OF_FOLDER and enters(path):
                yield from _signatures(work, enters, f"{path}/")

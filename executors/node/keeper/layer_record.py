"""Records from what a node's layer was installed, and which files that has left in its copy.

The record lies beside the layer.  Those files are neither a command's results nor a setup's, and
they change whenever new code is installed, also in the turn of a task on a reused machine.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.machine import (
    LAYER_FOLDER,
    names_in,
    read_file,
    read_json_object,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator

RECORD_FILE = "layer.json"
FOLDER_SIGNATURE = [0, 0, 0]
"""The signature of every folder, which thus does not change when a file is added to it."""
_COMPILED = ".so", ".dylib", ".a", ".o", ".c", ".cpp", ".pyc"
_LOGS_OF_REBUILDS = (
    "/meson-logs/meson-python-build-log.txt",
    "/.ninja_log",
    "/.ninja_deps",
    "/editable_rebuild.lock",
    "/install_manifest.txt",
)


def stat_fingerprint(info: os.stat_result) -> list[int]:
    """Return the file's mode, size and mtime, to detect changes.

    The mtime of an empty file is ignored, because tools touch their lock files.
    """
    if stat.S_ISDIR(info.st_mode):
        return FOLDER_SIGNATURE
    return [info.st_mode, info.st_size, info.st_size and info.st_mtime_ns]


class PackageBuildRecord:
    """Records which code the user's own packages were built from, and which files the builds left
    in the working folder.  Writing raises OSError.

    The layer is the node's installation of those packages (the `install` setting), on top of a
    shared Python environment.
    """

    def __init__(self, folder: str) -> None:
        is_inherited = os.path.islink(os.path.join(folder, LAYER_FOLDER))
        self._folder = folder
        self._owner = os.path.dirname(folder) if is_inherited else folder
        record = read_json_object(self._owner, RECORD_FILE)
        self.source: str = record.get("source", "")
        """What the layer was installed from, or "" if it must be installed again."""
        self.files: dict[str, list[int]] = record.get("files", {})
        """The signatures of what builds have made or changed, by path in the working folder."""
        self._before: dict[str, list[int]] = {}
        self._searched: set[str] = set()

    def is_build_product(self, work: str, path: str) -> bool:
        """Return whether a build of the user's packages wrote the file `path` in the folder `work`,
        and the file has not changed since.
        """
        if path in self.files:
            with suppress(OSError):
                return self.files[path] == stat_fingerprint(os.lstat(os.path.join(work, path)))
        return False

    def is_log_of_rebuild(self, path: str) -> bool:
        """Return whether `path` is a log that an editable package writes when it rebuilds on
        import.
        """
        return path.endswith(_LOGS_OF_REBUILDS) and os.path.dirname(path) in self.files

    def mark_outdated(self) -> None:
        """Make the node reinstall the user's own packages before its next command starts."""
        if self.source:
            self._save("")

    def remove_compiled(self, work: str) -> None:
        """Delete the compiled files that earlier builds of the user's packages left in `work`.

        An old extension would shadow a Python module that has replaced it.  Also, make and Cython
        might skip an edited source file, because its timestamp comes from another computer's clock.
        """
        for path in self.files.keys() - self._copied_paths():
            if path.endswith(_COMPILED) and self.is_build_product(work, path):
                with suppress(OSError):
                    os.unlink(os.path.join(work, path))

    def begin_build(self, work: str) -> None:
        """Prepare to build the user's packages in the folder `work`: delete old compiled files, and
        list the existing files so that `end_build` can find the changes.
        """
        self.mark_outdated()
        self.remove_compiled(work)
        # Look for the build's files only in folders that already hold copied code or built files.
        # Other folders might hold millions of data files.
        for path in (*self._copied_paths(), *self.files):
            above = path
            while above and above not in self._searched:
                self._searched.add(above)
                above = os.path.dirname(above)
        self._before = dict(_walk_file_signatures(work, self._searched.__contains__))

    def end_build(self, work: str, source: str) -> None:
        """Record which files in `work` the build has created or changed since `begin_build`.

        `source` identifies the code that was built, and is "" if the build failed.
        """
        after = _walk_file_signatures(
            work, lambda path: path in self._searched or path not in self._before
        )
        self.files = {
            path: found
            for path, found in after
            if found != self._before.get(path) or found == self.files.get(path)
        }
        self._save(source)

    def _copied_paths(self) -> set[str]:
        """Return the paths of the files that were uploaded to the node from the `copy` folder."""
        # Read the list of files uploaded from `copy`.  The name `code.list` is duplicated from
        # `delivery.py`, because a keeper cannot import that module.
        return set(os.fsdecode(read_file(os.path.join(self._folder, "code.list"))).split("\0"))

    def _save(self, source: str) -> None:
        """Write the list of built files to disk, together with `source`, which identifies the code
        that the user's packages were built from.
        """
        self.source = source
        record = {"source": source, "files": self.files}
        write_atomically(os.path.join(self._owner, RECORD_FILE), encode_json_line(record))


def _walk_file_signatures(
    work: str, enters: Callable[[str], bool], above: str = ""
) -> Iterator[tuple[str, list[int]]]:
    """Yield each path under `work` with its mode, size and mtime.  Enter only the folders for which
    `enters(path)` is true.
    """
    for name in names_in(f"{work}/{above}"):
        path = above + name
        with suppress(OSError):
            found = stat_fingerprint(os.lstat(f"{work}/{path}"))
            yield path, found
            if found == FOLDER_SIGNATURE and enters(path):
                yield from _walk_file_signatures(work, enters, f"{path}/")

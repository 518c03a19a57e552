"""Tells the outputs that a node's command has written from those that were there before it.

The node's folder has the record `before.json`, with the version of each file that the outputs
matched before the first try.  Versions need no clock, and work for files that a command unpacks or
moves with their old times.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from itertools import islice

from cluster_reconciler.executors.node.files import (
    BEGUN,
    FOUND_FILE,
    IN_VAIN,
    NO_RESULTS,
    may_be_mistyped,
    paths_matching,
    version_of,
)
from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.node.keeper.logs import write_atomically, write_file
from cluster_reconciler.executors.node.machine import read_record, workdir_of
from cluster_reconciler.executors.node.named_tuple import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator, Sequence

BEFORE_FILE = "before.json"
NOTED_MAX = 10_000
"""The most files that are noted for one entry of `outputs`, so that a start stays quick."""


class Expected(NamedTuple):
    """Says which entries of `outputs` a fetch examines for written files."""

    required: Sequence[str]
    carried: Sequence[str] = ()
    """The entries that a try on an earlier machine has written.  Any file in them counts."""
    is_strict: bool = False
    """Whether the group has `require_outputs = "written"`."""

    def is_in_vain(self, missing: Sequence[str], unwritten: Sequence[str]) -> bool:
        """Return whether the `unwritten` entries suggest that the job's results lie elsewhere."""
        if not unwritten:
            return False
        void = [glob for glob in self.required if glob in missing or glob in unwritten]
        if self.is_strict:
            return may_be_mistyped(self.required, void, self.required)
        return len(void) == len(self.required)


def note_before(folder: str, work: str, outputs: Sequence[str], *, is_setup: bool) -> None:
    """Note the files that `outputs` match, unless an earlier try has.  Call this before each start.

    A setup discards the note, so that what it writes does not pass for the command's work.
    """
    record = os.path.join(folder, BEFORE_FILE)
    with suppress(OSError):  # Without the note, the files' times decide.
        if is_setup:
            os.unlink(record)
        elif outputs and not os.path.exists(record):
            versions = _versions(workdir_of(folder) or work, outputs)
            write_atomically(record, json.dumps(versions).encode())


def _versions(work: str, outputs: Sequence[str]) -> dict[str, object]:
    versions = {}
    complete = []
    for glob in outputs:
        paths = list(islice(_files_matching(work, glob, lambda _path: False), NOTED_MAX))
        for path in paths:
            with suppress(FileNotFoundError):  # Other jobs may share a `workdir`.
                versions[path] = version_of(os.path.join(work, path))
        if len(paths) < NOTED_MAX:
            complete.append(glob)
    return {"versions": versions, "complete": complete}


class Before:
    """Compares the files in a node's working folder with those before its first try."""

    def __init__(self, folder: str, work: str) -> None:
        record = read_record(folder, BEFORE_FILE)
        self._folder = folder
        self._work = workdir_of(folder) or work
        self._versions = record.get("versions", {})
        self._complete = record.get("complete", ())

    def is_old(self, path: str) -> bool:
        """Return whether the path is a file that no try on this machine has written."""
        full = os.path.join(self._work, path)
        if not os.path.isfile(full):
            return False
        with suppress(FileNotFoundError):
            version = version_of(full)
            if path in self._versions:
                return bool(version == self._versions[path])
            if not any(covers(glob, path) for glob in self._complete):
                # The entry is large, was added later, or an older release has started the node.
                return version[-1] < os.stat(os.path.join(self._folder, BEGUN)).st_mtime_ns
        return False

    def _is_changed(self, path: str) -> bool:
        """Return whether a try has certainly written the file.

        A new ctime alone may come from `cp -p`, but also from `chmod` or a hard link.  Such a file
        is not old, so it is fetched, but it proves no work.
        """
        if path in self._versions:
            with suppress(FileNotFoundError):
                version = version_of(os.path.join(self._work, path))
                return bool(version[:-1] != self._versions[path][:-1])
        return not self.is_old(path)

    def unwritten(self, expected: Expected, missing: Sequence[str], fetched: str = "") -> list[str]:
        """Return the required entries that are not `missing`, but hold no file of any try.

        If that suggests a mistake, this also has the node keep its other files.  `fetched` is a
        regular expression for the reconciler's own folders in a local `workdir`.
        """
        fetched = fetched or read_record(self._folder, FOUND_FILE).get("fetched", "")

        def is_fetched(path: str) -> object:
            return fetched and re.search(fetched, f"/{path}/")

        def is_written(glob: str) -> bool:
            paths = _files_matching(self._work, glob, is_fetched)
            return any(glob in expected.carried or self._is_changed(path) for path in paths)

        present = (glob for glob in expected.required if glob not in missing)
        unwritten = [glob for glob in present if not is_written(glob)]
        if expected.is_in_vain(missing, unwritten):
            mark = IN_VAIN if expected.is_strict else NO_RESULTS
            with suppress(OSError):  # The fetch matters more.  An empty file fits on a full disk.
                write_file(os.path.join(self._folder, mark), b"", 0)
        return unwritten


def _files_matching(work: str, glob: str, left_out: Callable[[str], object]) -> Iterator[str]:
    """Yield the files that an entry of `outputs` covers.  Like a fetch, this follows links."""
    above = (os.path.realpath(work),)
    # The fetch itself reports what cannot be read.
    for top in paths_matching(work, glob, lambda _path, _error: None):
        yield from _files_in(work, top, left_out, above if top else ())


def _files_in(
    work: str, path: str, left_out: Callable[[str], object], above: tuple[str, ...]
) -> Iterator[str]:
    full = os.path.join(work, path)
    if left_out(path):
        return
    if os.path.isfile(full):
        yield path
        return
    real = os.path.realpath(full)
    is_circle = any(f"{parent}/".startswith(os.path.join(real, "")) for parent in above)
    if not is_circle:
        with suppress(OSError):
            for name in os.listdir(full):
                yield from _files_in(work, os.path.join(path, name), left_out, (*above, real))

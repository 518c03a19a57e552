"""Tells the outputs that a node's command has written from those that were there before it.

The node's folder has the record `before.json`, with the version of each file that the outputs
matched before the first try.  Versions need no clock, and work for files that a command unpacks or
moves with their old times.  `edited.json` is the same for the first try after the latest edit of
the command or code.  Files from between the two belong to the job, but prove no work.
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
from cluster_reconciler.executors.node.keeper.layer_record import LayerRecord
from cluster_reconciler.executors.node.keeper.logs import write_atomically, write_file
from cluster_reconciler.executors.node.machine import read_record, workdir_of
from cluster_reconciler.executors.node.named_tuple import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator, Sequence

BEFORE_FILE = "before.json"
EDITED_FILE = "edited.json"
NOTED_MAX = 10_000
"""The most files that are noted for one entry of `outputs`, so that a start stays quick."""


class Expected(NamedTuple):
    """Says which entries of `outputs` a fetch examines for written files."""

    required: Sequence[str]
    carried: Sequence[str] = ()
    """The entries that a try on an earlier machine has written.  Any file in them counts."""
    is_strict: bool = False
    """Whether the group has `require_outputs = "written"`."""
    summaries: Sequence[str] = ()
    """The globs of files that do not count for an entry around them."""
    checkpoints: Sequence[str] = ()
    """The globs of files that count, but may not be the result that the user wants."""

    def is_doubtful(
        self, is_written: Callable[[str, Sequence[str]], bool], is_file: Callable[[str], bool]
    ) -> bool:
        """Return whether the job's result may lie elsewhere, even if its entries are written.

        `is_written` takes an entry, and the globs of the files to ignore in it.
        """
        if self.is_strict:  # A mere log satisfies a folder, and a glob may match nothing.
            return not all(map(is_file, self.required))
        if not (self.required and self.checkpoints):
            return False
        ignored = (*self.summaries, *self.checkpoints)
        return not any(is_written(glob, ignored) for glob in self.required)

    def is_in_vain(self, missing: Sequence[str], unwritten: Sequence[str]) -> bool:
        """Return whether the `unwritten` entries suggest that the job's results lie elsewhere."""
        if not unwritten:
            return False
        void = [glob for glob in self.required if glob in missing or glob in unwritten]
        if self.is_strict:
            return may_be_mistyped(self.required, void, self.required)
        return len(void) == len(self.required)


def counts_for(entry: str, path: str, ignored: Sequence[str]) -> bool:
    """Return whether a file of an entry counts.  No glob in `ignored` rules out a whole entry."""
    return not any(covers(glob, path) and not covers(glob, entry) for glob in ignored)


def note_before(
    folder: str, work: str, outputs: Sequence[str], recipe: str, *, is_setup: bool
) -> None:
    """Note the files that `outputs` match, unless the last try had the same `recipe`.

    Call this before each start.  A setup discards the notes, so that what it writes does not pass
    for the command's work.
    """
    with suppress(OSError):  # Without a note, the files' times decide.
        if is_setup:
            os.unlink(os.path.join(folder, BEFORE_FILE))
            os.unlink(os.path.join(folder, EDITED_FILE))
        elif outputs:
            latest = read_record(folder, _latest_note(folder))
            if latest.get("recipe") != recipe:
                note = {"recipe": recipe, **_versions(workdir_of(folder) or work, outputs)}
                name = EDITED_FILE if latest else BEFORE_FILE
                write_atomically(os.path.join(folder, name), json.dumps(note).encode())


def _latest_note(folder: str) -> str:
    return EDITED_FILE if os.path.exists(os.path.join(folder, EDITED_FILE)) else BEFORE_FILE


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

    def __init__(self, folder: str, work: str, note: str = BEFORE_FILE) -> None:
        record = read_record(folder, note)
        self._dated = os.path.join(folder, BEGUN if note == BEFORE_FILE else note)
        self._folder = folder
        self._work = workdir_of(folder) or work
        self._versions = record.get("versions", {})
        self._complete = record.get("complete", ())
        self._layer = LayerRecord(folder)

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
                return version[-1] < os.stat(self._dated).st_mtime_ns
        return False

    def is_changed(self, path: str) -> bool:
        """Return whether a try has certainly written the file.

        A new ctime alone may come from `cp -p`, but also from `chmod` or a hard link.  Such a file
        is not old, so it is fetched, but it proves no work.
        """
        if self._layer.is_built(self._work, path):  # New code is installed after the note.
            return False
        if path in self._versions:
            with suppress(FileNotFoundError):
                version = version_of(os.path.join(self._work, path))
                return bool(version[:-1] != self._versions[path][:-1])
        return not self.is_old(path)

    def unwritten(self, expected: Expected, missing: Sequence[str], fetched: str = "") -> list[str]:
        """Return the required entries that are not `missing`, but hold no file that counts.

        If that suggests a mistake, this also has the node keep its other files.  `fetched` is a
        regular expression for the reconciler's own folders in a local `workdir`.
        """
        fetched = fetched or read_record(self._folder, FOUND_FILE).get("fetched", "")

        def is_fetched(path: str) -> object:
            return fetched and re.search(fetched, f"/{path}/")

        latest = Before(self._folder, self._work, _latest_note(self._folder))

        def is_written(glob: str, ignored: Sequence[str]) -> bool:
            paths = _files_matching(self._work, glob, is_fetched)
            counted = (path for path in paths if counts_for(glob, path, ignored))
            return any(glob in expected.carried or latest.is_changed(path) for path in counted)

        def is_file(glob: str) -> bool:
            return os.path.isfile(os.path.join(self._work, glob))

        present = (glob for glob in expected.required if glob not in missing)
        unwritten = [glob for glob in present if not is_written(glob, expected.summaries)]
        is_in_vain = expected.is_in_vain(missing, unwritten)
        if is_in_vain or expected.is_doubtful(is_written, is_file):
            mark = IN_VAIN if is_in_vain and expected.is_strict else NO_RESULTS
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

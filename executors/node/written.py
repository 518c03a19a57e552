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
    ALL_MADE,
    BEGUN,
    FOUND_FILE,
    NO_RESULTS,
    UNWRITTEN_MARKER,
    file_fingerprint,
    outputs_seem_mistyped,
    paths_matching,
)
from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.node.keeper.layer_record import PackageBuildRecord
from cluster_reconciler.executors.node.keeper.logs import write_atomically, write_file
from cluster_reconciler.executors.node.machine import read_json_object, workdir_of
from cluster_reconciler.executors.node.named_tuple import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterator, Sequence

BEFORE_FILE = "before.json"
EDITED_FILE = "edited.json"
NOTED_MAX = 10_000
"""The most files that are noted for one entry of `outputs`, so that a start stays quick."""
HYDRA_FOLDER = "hydra-job"
OUTPUTS_OF_LAUNCHER = "call.outcome", "call.json", HYDRA_FOLDER
"""The entries that the launcher for Hydra and its `ClusterExecutor` add to the user's `outputs`.
They say nothing about where the user's program saves its results.

A plain function call is different: its result is its return value, so its other files are not kept.
"""


class ExpectedOutputs(NamedTuple):
    """The `outputs` entries that a job must write, and the rules for what counts as written."""

    required: Sequence[str]
    carried: Sequence[str] = ()
    """The entries that a try on an earlier machine has written.  Any file in them counts."""
    is_strict: bool = False
    """Whether the group has `require_outputs = "written"`."""
    summaries: Sequence[str] = ()
    """The globs of files that do not count for an entry around them."""
    checkpoints: Sequence[str] = ()
    """The globs of files that count, but may not be the result that the user wants."""
    is_follower: bool = False
    """Whether the job is a gang's member other than rank 0, which often has no results."""

    def may_have_other_results(
        self, is_written: Callable[[str, Sequence[str]], bool], is_file: Callable[[str], bool]
    ) -> bool:
        """Return whether the job may have saved its real result somewhere outside `outputs`.

        `is_written(entry, ignored)` must say whether the job wrote a file for that `outputs` entry,
        apart from files that match the globs `ignored`.
        """
        if self.is_follower:
            return False
        ignored = (*self.summaries, *self.checkpoints)
        if HYDRA_FOLDER in self.required:
            named = (glob for glob in self.required if glob not in OUTPUTS_OF_LAUNCHER)
            if not any(is_written(glob, ignored) for glob in named):
                return True
        # With `require_outputs = "written"`, return True unless every output is a plain file.  A
        # folder might hold only a log, and a glob might match nothing, so the result could be
        # elsewhere.
        if self.is_strict:
            return not all(map(is_file, self.required))
        if not (self.required and self.checkpoints):
            return False
        return not any(is_written(glob, ignored) for glob in self.required)

    def suggests_missed_results(self, missing: Sequence[str], unwritten: Sequence[str]) -> bool:
        """Return whether the job's `outputs` setting seems to name the wrong paths.

        `missing` lists its patterns that match nothing, and `unwritten` those that match only files
        that the job did not write.
        """
        if self.is_follower or not unwritten:
            return False
        void = [glob for glob in self.required if glob in missing or glob in unwritten]
        if self.is_strict:
            return outputs_seem_mistyped(self.required, void, self.required)
        return len(void) == len(self.required)


def counts_as_written_output(entry: str, path: str, ignored: Sequence[str]) -> bool:
    """Return whether writing the file `path` counts as writing the `outputs` entry.

    A file that matches a glob in `ignored` does not count, unless that glob covers the whole entry.
    """
    return not any(glob_covers(glob, path) and not glob_covers(glob, entry) for glob in ignored)


def record_output_baseline(
    folder: str, work: str, outputs: Sequence[str], recipe: str, *, is_setup: bool
) -> None:
    """Record the existing output files before a try, to tell later which ones the try wrote.

    Call this before each start.  The baseline is kept if the command and code (`recipe`) are
    unchanged.  Before a setup it is deleted, so that the setup's files do not count as results.
    """
    # Ignore errors.  Without a saved baseline, `OutputBaseline` falls back to the files'
    # timestamps.
    with suppress(OSError):
        if is_setup:
            os.unlink(os.path.join(folder, BEFORE_FILE))
            os.unlink(os.path.join(folder, EDITED_FILE))
        elif {*outputs} - {ALL_MADE}:
            latest = read_json_object(folder, _latest_baseline_file(folder))
            if latest.get("recipe") != recipe:
                note = {
                    "recipe": recipe,
                    **_output_file_versions(workdir_of(folder) or work, outputs),
                }
                name = EDITED_FILE if latest else BEFORE_FILE
                write_atomically(os.path.join(folder, name), json.dumps(note).encode())


def _latest_baseline_file(folder: str) -> str:
    """Return the name of the newest file that lists which outputs existed before the job ran."""
    return EDITED_FILE if os.path.exists(os.path.join(folder, EDITED_FILE)) else BEFORE_FILE


def _output_file_versions(work: str, outputs: Sequence[str]) -> dict[str, object]:
    """Return the inode, size and times of the files that match `outputs`, under "versions".

    At most `NOTED_MAX` files are listed per pattern. "complete" has the patterns with fewer.
    """
    versions = {}
    complete = []
    for glob in outputs:
        paths = list(islice(_files_matching(work, glob, lambda _path: False), NOTED_MAX))
        for path in paths:
            # Skip a file that has vanished, perhaps removed by another job in the same `workdir`.
            with suppress(FileNotFoundError):
                versions[path] = file_fingerprint(os.path.join(work, path))
        if len(paths) < NOTED_MAX:
            complete.append(glob)
    return {"versions": versions, "complete": complete}


class OutputBaseline:
    """Tells which output files a job has written, by comparing with a list made before it ran."""

    def __init__(self, folder: str, work: str, note: str = BEFORE_FILE) -> None:
        record = read_json_object(folder, note)
        self._dated = os.path.join(folder, BEGUN if note == BEFORE_FILE else note)
        self._folder = folder
        self._work = workdir_of(folder) or work
        self._versions = record.get("versions", {})
        self._complete = record.get("complete", ())
        self._layer = PackageBuildRecord(folder)

    def is_preexisting(self, path: str) -> bool:
        """Return whether the path is a file that no try on this machine has written."""
        full = os.path.join(self._work, path)
        if not os.path.isfile(full):
            return False
        with suppress(FileNotFoundError):
            version = file_fingerprint(full)
            if path in self._versions:
                return bool(version == self._versions[path])
            if not any(glob_covers(glob, path) for glob in self._complete):
                # Our list of older files does not cover this path, for example because its glob
                # matched too many files.  Check instead whether the file's last change came before
                # the job began.
                return version[-1] < os.stat(self._dated).st_mtime_ns
        return False

    def was_written_by_job(self, path: str) -> bool:
        """Return whether a try of the job has certainly written the file.

        A new ctime alone is no proof: it may come from `cp -p`, but also from `chmod` or a hard
        link.  Such a file is still fetched.
        """
        # Do not count a file that the `install` step has built, because the job did not write it.
        if self._layer.is_build_product(self._work, path):
            return False
        if path in self._versions:
            with suppress(FileNotFoundError):
                version = file_fingerprint(os.path.join(self._work, path))
                return bool(version[:-1] != self._versions[path][:-1])
        return not self.is_preexisting(path)

    def unwritten_outputs(
        self, expected: ExpectedOutputs, missing: Sequence[str], fetched: str = ""
    ) -> list[str]:
        """Return the required `outputs` entries that exist, but that the job has not written to.

        If the results may lie elsewhere, also write a marker that makes the node keep its other
        files.  `fetched` is a regular expression for the download folders in a local `workdir`.
        """
        fetched = fetched or read_json_object(self._folder, FOUND_FILE).get("fetched", "")

        def is_in_download_folder(path: str) -> object:
            """Return a true value if `path` is inside a folder of already fetched outputs."""
            return fetched and re.search(fetched, f"/{path}/")

        latest = OutputBaseline(self._folder, self._work, _latest_baseline_file(self._folder))

        def is_written(glob: str, ignored: Sequence[str]) -> bool:
            """Return whether a try of the job has written a file that matches `glob`, apart from
            files that match the patterns `ignored`.
            """
            paths = _files_matching(self._work, glob, is_in_download_folder)
            counted = (path for path in paths if counts_as_written_output(glob, path, ignored))
            return any(
                glob in expected.carried or latest.was_written_by_job(path) for path in counted
            )

        def is_file(glob: str) -> bool:
            """Return whether this output pattern is the literal path of an existing file."""
            return os.path.isfile(os.path.join(self._work, glob))

        present = (glob for glob in expected.required if glob not in missing)
        unwritten = [glob for glob in present if not is_written(glob, expected.summaries)]
        is_in_vain = expected.suggests_missed_results(missing, unwritten)
        if is_in_vain or expected.may_have_other_results(is_written, is_file):
            mark = UNWRITTEN_MARKER if is_in_vain and expected.is_strict else NO_RESULTS
            # A failed write must not stop the fetch.
            with suppress(OSError):
                # This marker makes the node keep the files outside `outputs`, which might hold the
                # real results.  It is empty, so that it fits on a full disk.
                write_file(os.path.join(self._folder, mark), b"", 0)
        return unwritten


def _files_matching(work: str, glob: str, left_out: Callable[[str], object]) -> Iterator[str]:
    """Yield the files that an entry of `outputs` covers.  Like a fetch, this follows links."""
    above = (os.path.realpath(work),)
    # Ignore unreadable paths, because the fetch itself reports them.
    for top in paths_matching(work, glob, lambda _path, _error: None):
        yield from _walk_files(work, top, left_out, above if top else ())


def _walk_files(
    work: str, path: str, left_out: Callable[[str], object], above: tuple[str, ...]
) -> Iterator[str]:
    """Yield the files at or below `path`, following symlinks but not cycles of them."""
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
                yield from _walk_files(work, os.path.join(path, name), left_out, (*above, real))

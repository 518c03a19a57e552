"""Describes the files that will be uploaded to rented machines, for the price quote."""

import os
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from cluster_reconciler.actors.prices.estimates import Key, key_of
from cluster_reconciler.actors.system.text import counted, size_text
from cluster_reconciler.executors import copied_files, matrix_files, named_inputs
from cluster_reconciler.executors.named_inputs import left_out_of
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.matrix import MatrixFiles, Rows
from cluster_reconciler.messages.row_files import RowFiles
from cluster_reconciler.messages.spec_changes import COPY

COUNT_S = 1.0
"""The time limit, in seconds, for counting the files to upload when building a price quote."""


class _Count:
    """Counts files in a thread, because a folder may be huge, or on a disk that hangs."""

    def __init__(self, paths: Callable[[], Iterable[str]], until: float) -> None:
        self._files, self._size, self._is_whole, self._until = 0, 0, False, until
        self._thread = threading.Thread(target=self._run, args=(paths,), name="count", daemon=True)
        self._thread.start()

    def _run(self, paths: Callable[[], Iterable[str]]) -> None:
        with suppress(OSError, ProviderError):  # The upload itself reports what cannot be read.
            for path in paths():
                if not stat.S_ISDIR((about := os.lstat(path)).st_mode):
                    self._files, self._size = self._files + 1, self._size + about.st_size
                if time.monotonic() > self._until:
                    return
            self._is_whole = True

    def words(self) -> str:
        """Wait until the files are counted or the deadline passes, and return their number and size
        as text.
        """
        self._thread.join(max(0.0, self._until - time.monotonic()))
        if not (self._is_whole or self._files):
            return "not counted"
        least = "" if self._is_whole else "at least "
        return f"{least}{counted(self._files, 'file')}, {size_text(self._size)}"


def upload_lines(groups: Sequence[RunNodeGroupSpec], shape: ClusterShape) -> dict[Key, list[str]]:
    """Return, by group and provider, the lines of a price quote that say what is uploaded."""
    until = time.monotonic() + COUNT_S
    counts = {
        key_of(group): [(label, _Count(paths, until)) for label, paths in _sources(group, shape)]
        for group in groups
    }
    return {
        key_of(group): [
            *(f"uploads {label}: {count.words()}" for label, count in counts[key_of(group)]),
            *(f"passes on the variables of {file}" for file in group.boot.env_file),
        ]
        for group in groups
    }


def _sources(
    group: RunNodeGroupSpec, shape: ClusterShape
) -> Iterator[tuple[str, Callable[[], Iterable[str]]]]:
    if folder := group.shape.options.get(COPY):
        yield folder, partial(_of_copy, folder, left_out_of(group, shape))
    for name, source in lifecycle_of(group).inputs.items():
        yield f"{source} as {name}", partial(_of_input, source)
    if files := group.boot.matrix_files:
        yield f"{files.pattern}, divided among the tasks", partial(_of_tasks, files)
    if named := group.boot.row_files:
        yield "row_files, divided among the tasks", partial(_of_rows, named, group.matrix)


def _of_rows(files: RowFiles, rows: Rows) -> Iterator[str]:
    from cluster_reconciler.executors import row_files  # noqa: PLC0415

    for cell in files.cells_in(rows):
        yield from _of_input(row_files.source_of(files, cell))


def _of_tasks(files: MatrixFiles) -> Iterator[str]:
    for own in matrix_files.matches_of(files).by_value.values():
        yield from (os.path.realpath(os.path.join(files.folder, path)) for path in own)


def _of_copy(folder: str, left_out: Sequence[str]) -> Iterator[str]:
    return (os.path.join(folder, path) for path in copied_files.paths_in(folder, left_out))


def _of_input(source: str) -> Iterator[str]:
    yield (real := os.path.realpath(source))
    yield from (entry.path for _, entry in named_inputs.content_of(real))

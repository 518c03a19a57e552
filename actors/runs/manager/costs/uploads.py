"""Describes the files that will be uploaded to rented machines, for the price quote."""

import os
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from cluster_reconciler.actors.runs.prices.estimates import Key, offer_key
from cluster_reconciler.actors.system.text import counted, size_text
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources import copied_files, matrix_files, named_inputs
from cluster_reconciler.executors.sources.input_links import FollowedLink, InputLinks
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.matrix import MatrixFiles, Rows
from cluster_reconciler.messages.row_files import RowFiles
from cluster_reconciler.messages.spec_changes import COPY
lazy from cluster_reconciler.executors.sources import row_files

COUNT_S = 1.0
"""The time limit, in seconds, for counting the files to upload when building a price quote."""


class _FileCounter:
    """Counts files in a thread, because a folder may be huge, or on a disk that hangs."""

    def __init__(self, paths: Callable[[], Iterable[str]], until: float) -> None:
        self._files, self._size, self._is_whole, self._until = 0, 0, False, until
        self._thread = threading.Thread(
            target=self._count_files, args=(paths,), name="count", daemon=True
        )
        # Without a thread, the quote says "not counted".
        with suppress(RuntimeError):
            self._thread.start()

    def _count_files(self, paths: Callable[[], Iterable[str]]) -> None:
        # Ignore unreadable files here, because the upload reports them.
        with suppress(OSError, ProviderError):
            for path in paths():
                if not stat.S_ISDIR((about := os.lstat(path)).st_mode):
                    self._files, self._size = self._files + 1, self._size + about.st_size
                if time.monotonic() > self._until:
                    return
            self._is_whole = True

    def describe(self) -> str:
        """Wait until the files are counted or the deadline passes, and return their number and size
        as text.
        """
        if self._thread.is_alive():
            self._thread.join(max(0.0, self._until - time.monotonic()))
        if not (self._is_whole or self._files):
            return "not counted"
        least = "" if self._is_whole else "at least "
        return f"{least}{counted(self._files, 'file')}, {size_text(self._size)}"


def quote_upload_lines(
    groups: Sequence[RunNodeGroupSpec], shape: ClusterShape
) -> dict[Key, list[str]]:
    """Return, by group and provider, the lines of a price quote that say what is uploaded."""
    until = time.monotonic() + COUNT_S
    counts = {
        offer_key(group): [
            (label, _FileCounter(paths, until)) for label, paths in _upload_sources(group, shape)
        ]
        for group in groups
    }
    return {
        offer_key(group): [
            *(f"uploads {label}: {count.describe()}" for label, count in counts[offer_key(group)]),
            *(f"passes on the variables of {file}" for file in group.boot.env_file),
        ]
        for group in groups
    }


def _upload_sources(
    group: RunNodeGroupSpec, shape: ClusterShape
) -> Iterator[tuple[str, Callable[[], Iterable[str]]]]:
    """Yield a label, and a function that lists the paths, for each thing that a group uploads.

    These are its `copy` folder, its `inputs`, and the files of its matrix rows.
    """
    if folder := group.shape.options.get(COPY):
        yield folder, partial(_copied_paths, folder, group_copy_exclusions(group, shape))
    links = named_inputs.input_links_of(group, shape)
    for name, source in links.inputs.items():
        yield f"{source} as {name}", partial(_paths_under_input, name, source, links)
    if files := group.boot.matrix_files:
        yield f"{files.pattern}, divided among the tasks", partial(_matrix_file_paths, files)
    if named := group.boot.row_files:
        yield "row_files, divided among the tasks", partial(_row_file_paths, named, group.matrix)


def _row_file_paths(files: RowFiles, rows: Rows) -> Iterator[str]:
    """Yield the paths that `row_files` uploads: those named in the rows, and all below them."""
    for cell in files.paths_in_rows(rows):
        source = row_files.absolute_row_file_path(files, cell)
        yield from _paths_under_input("row", source, InputLinks({"row": source}))


def _matrix_file_paths(files: MatrixFiles) -> Iterator[str]:
    """Yield the real path of each file that matches the file pattern of a group's `matrix`."""
    for own in matrix_files.find_matching_files(files).by_value.values():
        yield from (os.path.realpath(os.path.join(files.folder, path)) for path in own)


def _copied_paths(folder: str, left_out: Sequence[str]) -> Iterator[str]:
    """Iterate over the paths in the `copy` folder that are uploaded to nodes."""
    return (os.path.join(folder, path) for path in copied_files.paths_to_copy(folder, left_out))


def _paths_under_input(name: str, source: str, links: InputLinks) -> Iterator[str]:
    """Yield the real path of an input, and of everything that is uploaded from inside it."""
    yield (real := os.path.realpath(source))
    targets = set()
    for path, entry in named_inputs.walk_folder(real):
        link = entry.is_symlink() and links.judge(f"{name}/{path}", entry.path)
        if not isinstance(link, FollowedLink):
            yield entry.path
        elif link.target not in targets:
            targets.add(link.target)
            yield link.target

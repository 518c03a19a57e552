"""Reuses files from a local folder during a fetch, so that they need not be transferred again.

A file is taken only with a proof that it has the sender's bytes: an equal digest, or an earlier
transfer since which neither side's file has changed.  Sizes and times alone prove nothing.
"""

import itertools
import os
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.executors.node.agent.send import TIMESTAMP_RESOLUTION_NS
from cluster_reconciler.executors.node.trees.delivery import try_hard_link, write_file
from cluster_reconciler.executors.node.trees.listing import (
    BadStream,
    Entry,
    FileSource,
    read_file_pieces,
    version_from_stat,
)
from cluster_reconciler.executors.node.trees.stream import Digest, DiskSpaceChecker


class BaseFolder(Struct, frozen=True):
    """A local folder from which a download takes files that are already there, instead of
    transferring them again.  Files are matched by their relative paths.
    """

    folder: str
    links: bool = False
    """Whether to hard-link reused files where possible, instead of copying them.  Editing such a
    file then changes it in both folders.
    """
    known: Mapping[str, tuple[int, ...]] = {}
    """Maps the content id of each previously downloaded file to the inode, size and times of its
    local copy.  A copy whose values are unchanged is reused without being read.
    """


class DownloadSender(Protocol):
    """The remote end of a download, which can be asked for the hashes of its files."""

    def digests(self, indexes: Sequence[int]) -> Iterable[bytes]:
        """Return the content hashes of the remote files at these positions in the transfer's file
        list.  A transfer calls this only once.
        """

    def send_keep_alive(self) -> None:
        """Tell the remote end of a download that we are still busy, so that it does not time out.
        This is called often.
        """


def describe_reusable_folder(folder: str, entries: Iterable[Entry], *, links: bool) -> BaseFolder:
    """Record which files of a finished download in `folder` the next download may reuse.

    The result records each file's `stat` data, to detect later edits.  `links` says whether files
    may be hard-linked instead of copied.
    """
    known = {}
    for entry in (entry for entry in entries if entry.size):
        with suppress(OSError):
            info = os.lstat(f"{folder}/{entry.path}")
            if _has_same_metadata(entry, info):
                known[entry.key] = version_from_stat(info)
    return BaseFolder(folder, links, known)


class FileReuse:
    """Avoids downloading files that a local folder already has, by copying or linking them into the
    transfer's staging folder.
    """

    def __init__(self, base: BaseFolder, entries: Sequence[Entry], content: str) -> None:
        self._base, self._entries, self._content = base, entries, content
        self._top, self._disk_space = os.path.realpath(base.folder), DiskSpaceChecker()
        self._linked: set[int] = set()

    def reuse_files(self, sender: DownloadSender, count: Callable[[int], None]) -> None:
        """Find the files of this download that already exist locally, and link or copy them into
        the download's temporary folder.

        Files are compared by hash, and `sender` supplies the remote hashes.  `count(size)` is
        called as local data is read, and may raise to cancel.  Raises BadStream if the sender's
        answer is invalid, and lets the sender's own exceptions through.
        """

        def report_progress(size: int) -> None:
            """Count `size` locally read bytes, and keep the remote end from timing out."""
            count(size)
            sender.send_keep_alive()

        entries = self._entries
        known = self._base.known
        new = f"{self._content}/.new"
        candidates = dict(self._possibly_unchanged_files(report_progress))
        asked = [
            index
            for index, info in candidates.items()
            if known.get(entries[index].key) != version_from_stat(info)
        ]
        answers = [
            digest[:64] for digest in itertools.islice(sender.digests(asked), len(asked) + 1)
        ]
        if len(answers) != len(asked):
            raise BadStream(
                "internal error in the file transfer: the node sent a different number of file "
                "checksums than was requested"
            )
        digests = dict(zip(asked, answers, strict=True))
        for index, info in candidates.items():
            entry = entries[index]
            with suppress(OSError):
                if self._link_or_copy(entry, info, new, digests.get(index), report_progress):
                    os.rename(new, f"{self._content}/{entry.key}")
                    continue
            with suppress(FileNotFoundError):
                os.unlink(new)

    def _possibly_unchanged_files(
        self, go_on: Callable[[int], None]
    ) -> Iterator[tuple[int, os.stat_result]]:
        """Find remote files that may not need downloading, because a local file has the same path,
        the same size and nearly the same mtime.

        Yield each one's index in the remote file list, and the local file's `stat`.  `go_on` is
        called for each file, and may raise to cancel.
        """
        is_direct = cache(lambda folder: os.path.realpath(folder) == folder)
        staged = set(os.listdir(self._content))
        for index, entry in enumerate(self._entries):
            go_on(0)
            path = f"{self._top}/{entry.path}"
            if entry.size and entry.key not in staged and is_direct(os.path.dirname(path)):
                with suppress(OSError):
                    info = os.lstat(path)
                    is_near = abs(info.st_mtime_ns - entry.mtime_ns) <= TIMESTAMP_RESOLUTION_NS
                    if stat.S_ISREG(info.st_mode) and info.st_size == entry.size and is_near:
                        yield index, info

    def _link_or_copy(
        self,
        entry: Entry,
        info: os.stat_result,
        new: str,
        theirs: bytes | None,
        go_on: Callable[[int], None],
    ) -> bool:
        """Link or copy the local version of the remote file `entry` to the path `new`.  Return
        whether the two versions are identical, which saves a download.

        Args:
            info: the local file's `stat`.
            theirs: the remote file's hash, or None if an earlier download showed that they match.
            go_on: called with the size of each chunk read.  It may raise to cancel.
        """
        path, ours = f"{self._top}/{entry.path}", Digest()

        def read_and_hash_chunks(source: FileSource) -> Iterator[tuple[int, bytes]]:
            """Yield the local file's (offset, bytes) chunks, while hashing and counting them."""
            for offset, piece in read_file_pieces(entry, source):
                go_on(len(piece))
                ours.add(offset, piece)
                yield offset, piece

        go_on(0)
        if theirs is None and version_from_stat(os.lstat(path)) != version_from_stat(info):
            return False
        # Link only if mode and mtime match, since hard links share them.  Link each file only once,
        # so that files which are separate at the sender stay separate.
        may_link = (
            self._base.links and _has_same_metadata(entry, info) and info.st_ino not in self._linked
        )
        if may_link and try_hard_link(path, new):
            self._linked.add(info.st_ino)
            if theirs is not None:
                deque(
                    read_and_hash_chunks(FileSource(new, version_from_stat(os.lstat(new)))),
                    maxlen=0,
                )
        else:
            self._disk_space.reserve_space(new, entry.size - entry.holes)
            write_file(
                entry,
                read_and_hash_chunks(FileSource(path, () if theirs else version_from_stat(info))),
                new,
            )
        return theirs is None or theirs == ours.value()


def _has_same_metadata(entry: Entry, info: os.stat_result) -> bool:
    """Return whether the remote file `entry` has the mode, size and mtime given in `info`."""
    facts = info.st_mode, info.st_size, info.st_mtime_ns
    return facts == (entry.mode, entry.size, entry.mtime_ns)

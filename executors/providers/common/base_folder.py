"""Takes the files of a tree from a folder of this machine, so that they need not be sent.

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

from cluster_reconciler.executors.node.agent.send import COARSE_NS
from cluster_reconciler.executors.node.trees.delivery import hard_link, write_file
from cluster_reconciler.executors.node.trees.listing import (
    BadStream,
    Entry,
    Source,
    content_of,
    version_of,
)
from cluster_reconciler.executors.node.trees.stream import Digest, Room


class Base(Struct, frozen=True):
    """A folder that may have some files of a tree, under the same paths."""

    folder: str
    links: bool = False
    """Files are hard-linked where the disk can, so an edit of one changes both.  Else: copied."""
    known: Mapping[str, tuple[int, ...]] = {}
    """By the sender's key: the `version_of` the file here.  Neither side reads such a file."""


class Sender(Protocol):
    """The other side, after it has sent its list."""

    def digests(self, indexes: Sequence[int]) -> Iterable[bytes]:
        """The `Digest` of each of these entries.  It is called once."""

    def keep_waiting(self) -> None:
        """Called often while this side works."""


def base_of(folder: str, entries: Iterable[Entry], *, links: bool) -> Base:
    """For a folder in which these entries have just arrived."""
    known = {}
    for entry in (one for one in entries if one.size):
        with suppress(OSError):
            if _is_like(entry, about := os.lstat(f"{folder}/{entry.path}")):
                known[entry.key] = version_of(about)
    return Base(folder, links, known)


class Taking:
    """Of one list, into the `content` of a staging.  What cannot be taken is left to the sender."""

    def __init__(self, base: Base, entries: Sequence[Entry], content: str) -> None:
        self._base, self._entries, self._content = base, entries, content
        self._top, self._room = os.path.realpath(base.folder), Room()
        self._linked: set[int] = set()

    def take(self, sender: Sender, count: Callable[[int], None]) -> None:
        """`count` gets the bytes of each piece that is read, and may raise to end it.  Raises
        BadStream, and what the sender does."""

        def go_on(size: int) -> None:
            count(size)
            sender.keep_waiting()

        entries, known, new = self._entries, self._base.known, f"{self._content}/.new"
        found = dict(self._candidates(go_on))
        asked = [n for n, about in found.items() if known.get(entries[n].key) != version_of(about)]
        answers = [one[:64] for one in itertools.islice(sender.digests(asked), len(asked) + 1)]
        if len(answers) != len(asked):
            raise BadStream("the digests are not those that were asked for")
        digests = dict(zip(asked, answers, strict=True))
        for index, about in found.items():
            entry = entries[index]
            with suppress(OSError):
                if self._make(entry, about, new, digests.get(index), go_on):
                    os.rename(new, f"{self._content}/{entry.key}")
                    continue
            with suppress(FileNotFoundError):
                os.unlink(new)

    def _candidates(self, go_on: Callable[[int], None]) -> Iterator[tuple[int, os.stat_result]]:
        """A file with another time was most likely written anew, and is not worth two reads."""
        is_direct = cache(lambda folder: os.path.realpath(folder) == folder)
        staged = set(os.listdir(self._content))
        for index, entry in enumerate(self._entries):
            go_on(0)
            path = f"{self._top}/{entry.path}"
            if entry.size and entry.key not in staged and is_direct(os.path.dirname(path)):
                with suppress(OSError):
                    about = os.lstat(path)
                    is_near = abs(about.st_mtime_ns - entry.mtime_ns) <= COARSE_NS
                    if stat.S_ISREG(about.st_mode) and about.st_size == entry.size and is_near:
                        yield index, about

    def _make(
        self,
        entry: Entry,
        about: os.stat_result,
        new: str,
        theirs: bytes | None,
        go_on: Callable[[int], None],
    ) -> bool:
        """Whether `new` has the sender's bytes.  `theirs` is None for a known file."""
        path, ours = f"{self._top}/{entry.path}", Digest()

        def pieces(source: Source) -> Iterator[tuple[int, bytes]]:
            for offset, piece in content_of(entry, source):
                go_on(len(piece))
                ours.add(offset, piece)
                yield offset, piece

        go_on(0)
        if theirs is None and version_of(os.lstat(path)) != version_of(about):
            return False
        # A link shares its mode and time, and must not join two files that the sender has apart.
        may_link = self._base.links and _is_like(entry, about) and about.st_ino not in self._linked
        if may_link and hard_link(path, new):
            self._linked.add(about.st_ino)
            if theirs is not None:
                deque(pieces(Source(new, version_of(os.lstat(new)))), maxlen=0)
        else:
            self._room.take(new, entry.size - entry.holes)
            write_file(entry, pieces(Source(path, () if theirs else version_of(about))), new)
        return theirs is None or theirs == ours.value()


def _is_like(entry: Entry, about: os.stat_result) -> bool:
    facts = about.st_mode, about.st_size, about.st_mtime_ns
    return facts == (entry.mode, entry.size, entry.mtime_ns)

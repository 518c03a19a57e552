"""Packs the folder of `copy`, and brings it into a node's folder."""

import asyncio
import base64
import os
import tarfile
import tempfile
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from time import monotonic
from types import SimpleNamespace
from typing import Any

from cluster_reconciler.executors import gitignore
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.link import Link

LEFT_OUT = frozenset({".git", "__pycache__"})
"""Virtual environments are left out too: they work only where they were made."""
PIECE_BYTES, PIECES_AT_ONCE = 48 * 1024, 16


class Archive:
    """A folder as it was at one moment, in a file without a name."""

    def __init__(
        self, folder: str, files: dict[str, tuple[int, int]], stop: threading.Event
    ) -> None:
        """Raises OSError, also soon after `stop` is set."""
        self.folder, self.files = folder, files
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - it lives as long as this object
        weakref.finalize(self, self._file.close)

        def write(data: bytes) -> int:
            _raise_if_set(stop)
            return self._file.write(data)

        target: Any = SimpleNamespace(write=write)
        with tarfile.open(fileobj=target, mode="w:gz", compresslevel=1) as archive:
            for path in files:
                archive.add(path, os.path.relpath(path, folder), recursive=False, filter=_unowned)
        self._file.flush()
        self._size = self._file.tell()

    async def unpack(self, link: Link, place: str, progress: Callable[[str], None]) -> None:
        """Each machine is sent it once.  Raises ProviderError."""
        what = f"the copy of {os.path.basename(self.folder)} to {link.name}"
        progress(what)
        async with link.copying:
            if link.archives.get(self.folder) is not self:
                link.archives.pop(self.folder, None)
                offsets = range(0, self._size, PIECE_BYTES)
                for index in range(0, len(offsets), PIECES_AT_ONCE):
                    progress(f"{what}, {offsets[index] / 1e6:.0f} of {self._size / 1e6:.0f} MB")
                    some = offsets[index : index + PIECES_AT_ONCE]
                    await asyncio.gather(*(self._upload(link, offset) for offset in some))
                link.archives[self.folder] = self
            await link.ask("unpack", name=place, archive=self.folder)

    async def _upload(self, link: Link, offset: int) -> None:
        data = base64.b64encode(os.pread(self._file.fileno(), PIECE_BYTES, offset)).decode()
        await link.ask("upload", archive=self.folder, first=offset == 0, data=data)


class Archives:
    """Packs a folder again only when it has changed.  Belongs to the links' thread."""

    def __init__(self) -> None:
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._latest: dict[str, tuple[Archive | None, float]] = {}

    async def of(self, folder: str) -> Archive:
        """The folder as it is now.  Raises ProviderError."""
        asked_at = monotonic()
        async with self._locks[folder]:
            archive, seen_at = self._latest.get(folder, (None, 0.0))
            if archive is not None and seen_at >= asked_at:
                return archive  # Another node has looked while this one waited.
            seen_at, stop = monotonic(), threading.Event()
            try:
                archive = await asyncio.to_thread(_packed, folder, archive, stop)
            except OSError as error:
                raise ProviderError(
                    f"the folder cannot be copied: {error}; check `copy`"
                ) from error
            finally:
                stop.set()
            self._latest[folder] = archive, seen_at
            return archive


def _packed(folder: str, last: Archive | None, stop: threading.Event) -> Archive:
    files = dict(_files(folder, gitignore.rules_above(folder), stop))
    if not files and any(_files(folder, [], stop)):
        advice = "to copy them, give it a .gitignore with the line `!*`"
        raise ProviderError(f"git ignores all files of {folder}; {advice}")
    return last if last is not None and last.files == files else Archive(folder, files, stop)


def _raise_if_set(stop: threading.Event) -> None:
    if stop.is_set():
        raise InterruptedError


def _files(
    folder: str, rules: list[gitignore.Rule], stop: threading.Event
) -> Iterator[tuple[str, tuple[int, int]]]:
    """Each path, with what shows a change of it."""
    rules = rules + gitignore.rules_in(folder)
    for entry in list(os.scandir(folder)):
        _raise_if_set(stop)
        if entry.name in LEFT_OUT or os.path.exists(os.path.join(entry.path, "pyvenv.cfg")):
            continue
        if gitignore.is_ignored(entry, rules):
            continue
        if entry.is_dir(follow_symlinks=False):
            yield entry.path, (0, 0)
            yield from _files(entry.path, rules, stop)
        elif entry.is_symlink() or entry.is_file():
            about = entry.stat(follow_symlinks=False)
            yield entry.path, (about.st_size, about.st_ctime_ns)


def _unowned(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Otherwise root would give the files to whoever has our user's number there."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member

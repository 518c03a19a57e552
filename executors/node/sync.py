"""Both ends of `cp`, on a node or on the client, with the sections of `trees/stream.py`.

The two sides exchange, in this order: the list, the files that the target seems to have, their
digests, the request, the content, and an empty section after the last file.  The list's first entry
is the path that the user named, and all other entries are inside it.  Content is staged in a hidden
folder at the target, where the next copy finds it, and whole files are renamed into place.

A link that was named is followed; links in a folder stay links.  Functions raise OSError.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from contextlib import contextmanager, suppress
from itertools import zip_longest

from cluster_reconciler.executors.node.machine import boot_id
from cluster_reconciler.executors.node.trees.delivery import copy_file, is_folder, make_bare
from cluster_reconciler.executors.node.trees.listing import (
    PIECE_BYTES,
    BadStream,
    Changed,
    Entry,
    Lister,
    Source,
    content_of,
    packed,
    unpacked,
)
from cluster_reconciler.executors.node.trees.stream import (
    END,
    Receiver,
    SectionReader,
    TransferProgress,
    check_room,
    content,
    digest_of,
    digests,
    naming,
    section,
    stamp,
    wanted_in,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import IO, Any, Callable, Iterable, Iterator, Sequence

    from cluster_reconciler.executors.node.trees.listing import Tree

    Equal = Callable[[dict[int, Source]], Iterable[int]]
    """A function that compares files at a copy's destination with the sender's.  It takes the files
    by their index in the listing, and returns the indexes of those with equal content.
    """

CONTENTS = "."
"""The source name that makes `cp` copy only a folder's contents, as the "." does in `data/.`."""
PARTIAL = ".copying-"
"""The name prefix of the temporary files and folders that `cp` writes, as in
`.copying-0123456789ab`.
"""
TOP = "PATH"
"""Replaces the source's own name in the file list that `cp` sends.  For example, when the folder
`data` is copied, `data/a.txt` is listed as `PATH/a.txt`.
"""
PAGE_BYTES_MAX, UNSIZED_BYTES_MAX = 64 * 1024, 64 * 1024 * 1024
"""Limits for copying files from /proc and /sys, which do not report their true size.

Such a file claims to have 0 bytes or one memory page, which is at most `PAGE_BYTES_MAX`.  It is
read to its end, up to `UNSIZED_BYTES_MAX` bytes.
"""
BUSY_S = 10.0
READ_PER_SENT = 512
"""How many times faster comparing a file is assumed to be than sending it, for estimating how long
a copy will take.
"""
_LOCK = "lock"
_SETTLED = "S"
"""The prefix that the sender of a retried copy adds to a file's content id, to say that the file
has already been transferred.
"""


def name_of(path: str) -> str:
    """Return the name that a copy of `path` gets inside the destination folder."""
    name = os.path.basename(path.rstrip("/"))
    return CONTENTS if name in {"", "..", "~"} else name


def why(error: OSError) -> str:
    """Return the error's message, with the file name if it has one."""
    if error.filename is None or not error.strerror:
        return error.strerror or str(error)
    return f"{os.fsdecode(error.filename)}: {error.strerror}"


def in_node(path: bytes, home: str | None) -> str:
    """Decode a path from a request, and expand a leading `~` to the node's home folder."""
    text = os.fsdecode(path) or "."
    if text.partition("/")[0] == "~":
        return (home or os.path.expanduser("~")) + (text[1:] or "/.")
    return text


def serve(
    path: str,
    order: dict[str, Any],
    pieces: Iterable[bytes],
    reply: Callable[[Iterable[bytes]], None],
) -> None:
    """Run the node's side of a `cp`.  If `order["name"]` is set, receive files into `path`;
    otherwise send the files at `path`.

    `pieces` yields the bytes that come from the client, and `reply` sends bytes to it.  Raises
    OSError only if the whole copy fails.  The client reports failures of individual files.
    """
    try:
        if order["name"]:
            CopyEnd().receive(path, os.fsdecode(bytes.fromhex(order["name"])), pieces, reply)
        else:
            CopyEnd().send(Sender(path, is_lenient=order["is_lenient"]), pieces, reply)
    except BadStream as error:
        raise OSError(str(error)) from error
    except OSError as error:
        raise OSError(why(error)) from error


def listed(path: str, top: str) -> Tree:
    """List the file or folder `path` recursively, as the source of a `cp`.  In the result, paths
    begin with `top` in place of `path`.

    Sockets, pipes, devices and the temporary files of other copies are skipped.  The whole list is
    built up front, so that copying a folder into itself does not go on for ever.
    """
    info = os.stat(path)
    if not (stat.S_ISDIR(info.st_mode) or stat.S_ISREG(info.st_mode)):
        raise OSError(f"{path} is neither a file nor a folder")
    lister, waiting = Lister(), [(top, path, info)]
    while waiting:  # Depth first, because tar gives a folder its time when it leaves it.
        name, full, info = waiting.pop()
        inside: Sequence[str] = ()
        with suppress(FileNotFoundError):
            lister.add(name, full, info)
            inside = os.listdir(full) if stat.S_ISDIR(info.st_mode) else ()
        for inner in sorted(inside, reverse=True):
            with suppress(FileNotFoundError):
                if not _is_partial(inner):
                    below = os.path.join(full, inner)
                    waiting.append((f"{name}/{inner}", below, os.lstat(below)))
    return lister.tree


def _is_partial(name: str) -> bool:
    return len(name) == len(PARTIAL) + 12 and name.lower().rstrip("0123456789abcdef") == PARTIAL


def to_its_end(file: IO[bytes]) -> bytes:
    """Read all of a file whose reported size is meaningless, such as one in /proc."""
    data = bytearray()
    try:
        os.set_blocking(file.fileno(), False)  # Some wait for news instead of ending.
        while len(data) <= UNSIZED_BYTES_MAX and (piece := file.read(PAGE_BYTES_MAX)):
            data += piece
    except OSError as error:
        raise OSError(error.errno, error.strerror, file.name) from error
    if len(data) > UNSIZED_BYTES_MAX:
        raise OSError(f"{file.name} has no size and does not end; read it with `exec`")
    return bytes(data)


class Sender:
    """The sending side of a `cp`, which first lists the source files and then reads them.

    By default, reading a file fails if it changed after it was listed.  Pass `is_lenient` to copy
    files that are still being written, such as logs.  They are then sent up to the size they had
    when listed, and small ones are snapshotted in memory.  Reading still fails if the file was
    replaced by another.
    """

    def __init__(self, path: str, *, is_lenient: bool) -> None:
        self.tree, self._is_lenient = listed(path, TOP), is_lenient
        self.failed: list[OSError] = []
        self._buffered: dict[str, bytes] = {}
        self._errors: dict[str, OSError] = {}
        room = UNSIZED_BYTES_MAX if is_lenient else 0
        now = time.time()
        for index, entry in enumerate(self.tree.entries):
            is_unsized = entry.holes == entry.size and entry.size in {0, os.sysconf("SC_PAGESIZE")}
            is_busy = entry.size <= min(room, PIECE_BYTES) and abs(now - entry.mtime) < BUSY_S
            if stat.S_ISREG(entry.mode) and not entry.link and (is_unsized or is_busy):
                full = path + entry.path[len(TOP) :]
                try:
                    with open(full, "rb", 0) as file:
                        data = to_its_end(file)
                except FileNotFoundError:
                    continue
                # Give the file a size, so that it is requested and only its own transfer fails.
                except OSError as error:
                    self._buffer(index, b"?", full, is_unsized=True)
                    self._errors[self.tree.entries[index].key] = error
                    continue
                if len(data) != entry.size or (data and is_busy):
                    self._buffer(index, data, full, is_unsized=is_unsized)
                room = max(0, room - len(data))

    def _buffer(self, index: int, data: bytes, full: str, *, is_unsized: bool) -> None:
        entry = self.tree.entries[index]
        key = os.urandom(16).hex() if data else ""
        # The kernel's files keep their time, and would pass for unchanged.
        mtime_ns = time.time_ns() if is_unsized else entry.mtime_ns
        self.tree.entries[index] = Entry(entry.path, entry.mode, len(data), mtime_ns, key=key)
        self.tree.sources[key], self._buffered[key] = Source(full), data

    def read(self, entry: Entry, source: Source, start: int) -> Iterator[tuple[int, bytes]]:
        """Yield the file's content from offset `start`, as pairs of offset and data."""
        if error := self._errors.get(entry.key):
            raise error
        if data := self._buffered.get(entry.key):
            for offset in range(start, len(data), PIECE_BYTES):
                yield offset, data[offset : offset + PIECE_BYTES]
            return
        # Without its ctime, which also changes when a new file takes its name.
        version = source.version[: 1 if self._is_lenient else 3]
        yield from content_of(entry, Source(source.path, version), start)

    def read_or_fail(self, entry: Entry, source: Source, start: int) -> Iterator[tuple[int, bytes]]:
        """Yield a file's content from offset `start`, as (offset, bytes) pairs.  A read error is
        appended to `self.failed` and then raised.
        """
        try:
            yield from self.read(entry, source, start)
        except OSError as error:
            kind = Changed if isinstance(error, (Changed, FileNotFoundError)) else OSError
            self.failed.append(
                kind(f"{source.path}: {error.strerror}" if error.strerror else error)
            )
            raise self.failed[-1] from error


class CopyEnd:
    """One end of a `cp`, either sending or receiving.  Reuse the object for a retry, because it
    remembers which files are done.

    Its `send` and `receive` methods talk to the other end through their `reply` argument.  If
    individual files fail, they return those errors as a list.  If the whole copy fails, they raise
    OSError or BadStream.
    """

    def __init__(self, expect: Callable[[int], object] = int) -> None:
        """Start a copy.  `expect` is called with the bytes left to transfer, as soon as those are
        known.
        """
        self.progress, self._expect = TransferProgress(), expect
        self.files = self.size = 0
        self.unchanged: int | None = None
        """The number of non-empty files that the target already had before the first try."""
        self.is_sent = False
        self._settled: set[str] = set()
        """The content ids of the files that an earlier try of this copy has already handled.

        A retry does not compare these files again.  The retry is thus faster, and more likely to
        finish before a frequently written file changes again.
        """

    def send(
        self, sender: Sender, pieces: Iterable[bytes], reply: Callable[[Iterable[bytes]], None]
    ) -> list[OSError]:
        """Send the files of `sender`, and wait until the receiver has stored them.  Return an error
        for each file that could not be read.

        `pieces` yields the bytes that come from the receiver, and `reply` sends bytes to it.
        """
        reader, entries, self.is_sent = SectionReader(pieces), sender.tree.entries, False
        marked = (
            entry._replace(key=_SETTLED + entry.key) if entry.key in self._settled else entry
            for entry in entries
        )
        reply(section(packed(marked)))
        alike = wanted_in(reader.section(), entries)
        self._expect(sum(entries[index].size for index in alike) // READ_PER_SENT)
        reply(digests(sender.tree, alike, sender.read))
        wanted = wanted_in(reader.section(), entries)
        self._count(entries, wanted)
        reply(content(sender.tree, wanted, self.progress, sender.read_or_fail))
        self.is_sent = True
        for _ in reader.section():
            pass
        self._settle(entries, sender.failed)
        return sender.failed

    def receive(
        self,
        path: str,
        name: str,
        pieces: Iterable[bytes],
        reply: Callable[[Iterable[bytes]], None],
    ) -> list[OSError]:
        """Receive a file or folder.  Return an error for each file that the sender could not read.

        `pieces` yields the bytes that come from the sender, and `reply` sends bytes to it.

        The destination is `path/name` if `path` is a folder, and otherwise `path`.  Existing
        folders are merged.  Even a malicious sender cannot write outside the destination, or
        through a symbolic link.
        """
        reader = SectionReader(pieces)
        entries = unpacked(reader.section())
        target = _Target(path, name, entries)

        def equal(alike: dict[int, Source]) -> Iterator[int]:
            for index in [*alike]:
                key = entries[index].key
                if key in self._settled or key.startswith(_SETTLED):
                    del alike[index]
                    yield index
            self._expect(sum(entries[index].size for index in alike) // READ_PER_SENT)
            reply(naming(alike))
            ours = ((n, digest_of(content_of(entries[n], alike[n]))) for n in alike)
            for local, remote in zip_longest(ours, reader.section()):  # Both sides read at once.
                if local is None or remote is None:
                    raise BadStream("the digests are not those that were asked for")
                if local[1] == remote:
                    yield local[0]

        with target.staging(equal) as staged:
            receiver = Receiver(target.stage, staged, self.progress)
            self._count(entries, receiver.wanted)
            with writing(target.destination):
                reply(receiver.request())
                receiver.receive(reader.section())
            target.finish(receiver.failed)
        reply([END])
        failed = [*receiver.failed.values()]
        self._settle(entries, failed)
        return failed

    def _settle(self, entries: Sequence[Entry], failed: list[OSError]) -> None:
        # Changed files get new keys in the next listing, so they do not count as settled.
        if failed and all(isinstance(error, Changed) for error in failed):
            self._settled = {entry.key for entry in entries if entry.size}

    def _count(self, entries: Sequence[Entry], wanted: dict[int, int]) -> None:
        self.files = sum(not stat.S_ISDIR(entry.mode) for entry in entries)
        self.size = sum(entry.size for entry in entries)
        if self.unchanged is None:
            self.unchanged = sum(bool(entry.size) for entry in entries) - len(wanted)
        self._expect(sum(entries[index].size - offset for index, offset in wanted.items()))


def destination_of(target: str, name: str, *, of_folder: bool) -> str:
    """Return the path at which `cp -r` would put a source called `name` when copying to
    `target`."""
    if os.path.isdir(target):
        return os.path.join(target, name)
    above = os.path.dirname(target.rstrip("/") if of_folder else target) or "."
    if not os.path.isdir(above):
        raise OSError(f"there is no folder {above}; create it first")
    return os.path.realpath(target) if os.path.islink(target) else target.rstrip("/")


class _Target:
    """Writes the files that a `cp` receives: first to a staging folder, then to their destination.

    An existing folder is never replaced, so a sender cannot swap it for a link that leads
    elsewhere.
    """

    def __init__(self, path: str, name: str, entries: list[Entry]) -> None:
        tops = [entry for entry in entries if "/" not in entry.path]
        if [(entry.path, entry.link) for entry in tops] != [(TOP, "")] or any(
            _is_partial(entry.path.rpartition("/")[2]) for entry in entries
        ):
            raise BadStream("the list has what was not asked for")
        of_folder = stat.S_ISDIR(entries[0].mode)
        # Mark a destination that this copy creates, so that a retry does not nest the source inside
        # it.
        mark = os.path.join(path, PARTIAL + _hashed(f"/{name}")[:12])
        self._is_new = of_folder and (is_folder(mark) or not os.path.isdir(path))
        self.destination = os.path.join(path, ".")
        if not (of_folder and is_folder(mark)):
            self.destination = destination_of(path, name, of_folder=of_folder)
        above, base_name = os.path.split(self.destination)
        beside = os.path.join(
            self.destination if of_folder else above, PARTIAL + _hashed(base_name)[:12]
        )
        self.stage = mark if self._is_new else beside
        self._entries, self._is_contents = entries, name == CONTENTS
        self._due: dict[int, str] = {}
        """The files that the destination still needs.  Maps each file's index in the sender's list
        to its temporary name in the staging folder.
        """

    @contextmanager
    def staging(self, equal: Equal) -> Iterator[list[Entry]]:
        """Prepare the destination of a `cp`, and yield the list of files to receive.

        The files get temporary names, in a folder that stays locked during the `with` block.

        The callback `equal` finds files that the destination already has.  They are listed with
        size 0, so that they are not transferred.
        """
        entries = self._entries
        if stat.S_ISDIR(entries[0].mode):
            self._make_folder(entries[0])
        with writing(self.destination):
            lock = _lock(self.stage)
        try:
            self._prepare(equal)
            yield [
                entry._replace(path=self._due[index])
                if index in self._due
                else Entry(entry.path, entry.mode)
                for index, entry in enumerate(entries)
            ]
        finally:
            with suppress(OSError):
                os.unlink(os.path.join(self.stage, _LOCK))
            os.close(lock)
            with suppress(OSError):
                if not self._is_new:
                    os.rmdir(self.stage)
        for entry in entries[self._is_contents :]:
            with suppress(OSError, OverflowError):
                if stat.S_ISDIR(entry.mode):
                    os.utime(self._full(entry.path), ns=(time.time_ns(), entry.mtime_ns))

    def _prepare(self, equal: Equal) -> None:
        boot = boot_id() or os.urandom(8).hex()  # After a crash, a part may have gaps.
        absent = sum(
            not os.path.lexists(self._full(entry.path)) for entry in self._entries if not entry.size
        )
        check_room(self.stage, 4096 * absent, absent)
        alike = {}
        for index, entry in enumerate(self._entries):
            if stat.S_ISDIR(entry.mode):
                self._make_folder(entry)
                continue
            self._due[index] = _hashed(f"{boot} {entry.key} {entry.path}")
            if self._is_like(entry):
                alike[index] = Source(self._full(entry.path))
        empty = [index for index in alike if not self._entries[index].size]
        for index in [*empty, *equal({n: alike[n] for n in alike if self._entries[n].size})]:
            del self._due[index]
            if os.lstat(alike[index].path).st_mode != self._entries[index].mode:
                stamp(alike[index].path, self._entries[index])
        for stale in {*os.listdir(self.stage)} - {_LOCK, *self._due.values()}:
            os.unlink(os.path.join(self.stage, stale))

    def _make_folder(self, entry: Entry) -> None:
        full = self._full(entry.path)
        if not os.path.lexists(full):
            os.makedirs(full, 0o700, exist_ok=True)
            stamp(full, entry._replace(mode=entry.mode | 0o700))
        elif not is_folder(full):
            raise OSError(f"{full} is in the way of a folder; remove it, or copy elsewhere")

    def _is_like(self, entry: Entry) -> bool:
        """Return whether the file `entry` may already be at the destination, judging by size and
        mtime.

        True is not proof: two files written by the same script often have the same size and mtime.
        The caller must still compare the contents.
        """
        info = _replaceable(self._full(entry.path))
        if info is None or entry.link or not stat.S_ISREG(info.st_mode):
            return False
        times = (entry.mtime_ns - entry.mtime_ns % step for step in (1, 100, 10**3, 10**7, 10**9))
        if info.st_size != entry.size or info.st_mtime_ns not in times:  # Disks round them.
            return False
        # Changing the mode must not affect other hard links to the file.
        return info.st_mode == entry.mode or info.st_nlink == 1

    def finish(self, failed: dict[int, OSError]) -> None:
        """Move the received files from the staging folder to their destinations, except the failed
        ones.
        """
        lacking = {self._entries[index].path for index in failed}
        for index, name in self._due.items():
            entry, staged = self._entries[index], os.path.join(self.stage, name)
            if index in failed:
                with suppress(FileNotFoundError):
                    os.unlink(staged)
            elif not (stat.S_ISREG(entry.mode) and entry.link in lacking):
                self._install(entry, staged)
        self._is_contents &= not self._is_new
        self._is_new &= any(isinstance(error, Changed) for error in failed.values())

    def _install(self, entry: Entry, staged: str) -> None:
        full, first = self._full(entry.path), self._full(entry.link)
        # On a disk that ignores case, a symbolic link may have replaced the link's target.
        if entry.link and stat.S_ISREG(entry.mode) and os.path.islink(first):
            raise BadStream(f"the list has a link that cannot be made: {entry.path!r}")
        if not entry.size:
            with replacing(full) as new:
                make_bare(entry, new, first)
            return
        try:
            os.replace(staged, full)
        except OSError:  # Another disk may be mounted there.
            with replacing(full) as new:
                copy_file(entry, Source(staged), new)
            os.unlink(staged)

    def _full(self, path: str) -> str:
        return self.destination + path[len(TOP) :]


def _hashed(text: str) -> str:
    from hashlib import sha256  # noqa: PLC0415 - each keeper would carry it

    return sha256(os.fsencode(text)).hexdigest()[:32]


def _lock(stage: str) -> int:
    """Create the temporary folder `stage` and lock it.  If another `cp` is using the folder, wait
    for it to finish.  Return the file descriptor that holds the lock.
    """
    path = os.path.join(stage, _LOCK)
    while True:
        with suppress(FileExistsError):
            os.mkdir(stage, 0o700)
        with suppress(FileNotFoundError):  # The other copy has removed it.
            info = os.lstat(stage)
            above = os.stat(os.path.dirname(stage) or ".")
            is_foreign = above.st_mode & stat.S_ISVTX and info.st_uid != os.geteuid()
            if is_foreign or not stat.S_ISDIR(info.st_mode):
                raise OSError(f"{stage} is in the way; remove it, or copy elsewhere")
            with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "rb") as lock:
                with suppress(OSError):  # Some network disks have no locks.
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if os.path.samestat(os.stat(path), os.fstat(lock.fileno())):
                    return os.dup(lock.fileno())


def _replaceable(full: str) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        info = os.lstat(full)
        if stat.S_IFMT(info.st_mode) in {stat.S_IFREG, stat.S_IFLNK}:
            return info
        raise OSError(f"{full} is in the way of a file; remove it, or copy elsewhere")
    return None


@contextmanager
def writing(full: str) -> Iterator[None]:
    """Reword any OSError in the `with` block to say that `full` cannot be written."""
    try:
        yield
    except OSError as error:
        advice = "; make room there" if error.errno in {errno.ENOSPC, errno.EDQUOT} else ""
        raise OSError(f"{full} cannot be written: {error.strerror or error}{advice}") from error


@contextmanager
def replacing(full: str) -> Iterator[str]:
    """Yield a temporary path, and rename it to `full` if the `with` block succeeds."""
    _replaceable(full)
    new = os.path.join(os.path.dirname(full), PARTIAL + os.urandom(6).hex())
    try:
        with writing(full):
            yield new
            os.replace(new, full)
    finally:
        with suppress(OSError):
            os.unlink(new)

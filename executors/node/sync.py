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
from cluster_reconciler.executors.node.trees.delivery import (
    copy_file,
    create_link_or_empty_file,
    is_folder,
)
from cluster_reconciler.executors.node.trees.listing import (
    PIECE_BYTES,
    BadStream,
    Changed,
    Entry,
    FileSource,
    TreeBuilder,
    pack_entries,
    read_file_pieces,
    unpack_entries,
)
from cluster_reconciler.executors.node.trees.stream import (
    END,
    Receiver,
    SectionReader,
    TransferProgress,
    check_disk_space,
    decode_wanted_files,
    digest_of,
    encode_content,
    encode_digests,
    encode_indexes,
    encode_section,
    set_mode_and_mtime,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import IO, Any, Callable, Iterable, Iterator, Sequence

    from cluster_reconciler.executors.node.trees.listing import Tree

    Equal = Callable[[dict[int, FileSource]], Iterable[int]]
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


def copy_name(path: str) -> str:
    """Return the name that a copy of `path` gets inside the destination folder."""
    name = os.path.basename(path.rstrip("/"))
    return CONTENTS if name in {"", "..", "~"} else name


def describe_os_error(error: OSError) -> str:
    """Return the error's message, with the file name if it has one."""
    if error.filename is None or not error.strerror:
        return error.strerror or str(error)
    return f"{os.fsdecode(error.filename)}: {error.strerror}"


def decode_node_path(path: bytes, home: str | None) -> str:
    """Decode a path from a request, and expand a leading `~` to the node's home folder."""
    text = os.fsdecode(path) or "."
    if text.partition("/")[0] == "~":
        return (home or os.path.expanduser("~")) + (text[1:] or "/.")
    return text


def serve_copy_request(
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
            CopyEndpoint().receive(path, os.fsdecode(bytes.fromhex(order["name"])), pieces, reply)
        else:
            CopyEndpoint().send(Sender(path, is_lenient=order["is_lenient"]), pieces, reply)
    except BadStream as error:
        raise OSError(str(error)) from error
    except OSError as error:
        raise OSError(describe_os_error(error)) from error


def list_tree(path: str, top: str) -> Tree:
    """List the file or folder `path` recursively, as the source of a `cp`.  In the result, paths
    begin with `top` in place of `path`.

    Sockets, pipes, devices and the temporary files of other copies are skipped.  The whole list is
    built up front, so that copying a folder into itself does not go on for ever.
    """
    info = os.stat(path)
    if not (stat.S_ISDIR(info.st_mode) or stat.S_ISREG(info.st_mode)):
        raise OSError(f"{path} is neither a file nor a folder, so it cannot be copied")
    lister, waiting = TreeBuilder(), [(top, path, info)]
    # List depth first, because the list can become a tar archive.  `tar` restores a folder's mtime
    # correctly only if the folder's contents directly follow it.
    while waiting:
        name, full, info = waiting.pop()
        inside: Sequence[str] = ()
        with suppress(FileNotFoundError):
            lister.add(name, full, info)
            inside = os.listdir(full) if stat.S_ISDIR(info.st_mode) else ()
        for inner in sorted(inside, reverse=True):
            with suppress(FileNotFoundError):
                if not _is_temporary_copy_name(inner):
                    below = os.path.join(full, inner)
                    waiting.append((f"{name}/{inner}", below, os.lstat(below)))
    return lister.tree


def _is_temporary_copy_name(name: str) -> bool:
    """Return whether `name` has the form that `cp` gives to its temporary files."""
    return len(name) == len(PARTIAL) + 12 and name.lower().rstrip("0123456789abcdef") == PARTIAL


def read_unsized_file(file: IO[bytes]) -> bytes:
    """Read all of a file whose reported size is meaningless, such as one in /proc."""
    data = bytearray()
    try:
        # Read without blocking, because some kernel files wait for more data instead of ending.
        os.set_blocking(file.fileno(), False)
        while len(data) <= UNSIZED_BYTES_MAX and (piece := file.read(PAGE_BYTES_MAX)):
            data += piece
    except OSError as error:
        raise OSError(error.errno, error.strerror, file.name) from error
    if len(data) > UNSIZED_BYTES_MAX:
        raise OSError(
            f"{file.name} cannot be copied, because it reports no size and keeps producing data; "
            "to read it, run `cat` on the node with `exec`"
        )
    return bytes(data)


class Sender:
    """The sending side of a `cp`, which first lists the source files and then reads them.

    By default, reading a file fails if it changed after it was listed.  Pass `is_lenient` to copy
    files that are still being written, such as logs.  They are then sent up to the size they had
    when listed, and small ones are snapshotted in memory.  Reading still fails if the file was
    replaced by another.
    """

    def __init__(self, path: str, *, is_lenient: bool) -> None:
        self.tree, self._is_lenient = list_tree(path, TOP), is_lenient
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
                        data = read_unsized_file(file)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    # Postpone the error, so that only this file fails and not the whole copy.
                    self._send_from_memory(index, b"?", full, is_unsized=True)
                    # The dummy byte makes the receiver request the file.  `read` then raises this
                    # error.
                    self._errors[self.tree.entries[index].key] = error
                    continue
                if len(data) != entry.size or (data and is_busy):
                    self._send_from_memory(index, data, full, is_unsized=is_unsized)
                room = max(0, room - len(data))

    def _send_from_memory(self, index: int, data: bytes, full: str, *, is_unsized: bool) -> None:
        """Make the copy send `data` for the file at `index`, instead of reading the file again."""
        entry = self.tree.entries[index]
        key = os.urandom(16).hex() if data else ""
        # Give a kernel file (`is_unsized`), such as one in /proc, the current time as its mtime.
        # Its real mtime stays the same when its content changes.
        mtime_ns = time.time_ns() if is_unsized else entry.mtime_ns
        self.tree.entries[index] = Entry(entry.path, entry.mode, len(data), mtime_ns, key=key)
        self.tree.sources[key], self._buffered[key] = FileSource(full), data

    def read(self, entry: Entry, source: FileSource, start: int) -> Iterator[tuple[int, bytes]]:
        """Yield the file's content from offset `start`, as pairs of offset and data."""
        if error := self._errors.get(entry.key):
            raise error
        if data := self._buffered.get(entry.key):
            for offset in range(start, len(data), PIECE_BYTES):
                yield offset, data[offset : offset + PIECE_BYTES]
            return
        # `source.version` is (inode, size, mtime, ctime).  Never check the ctime: it changes when
        # another file is renamed over this one, although the open file's content is intact.
        version = source.version[: 1 if self._is_lenient else 3]
        yield from read_file_pieces(entry, FileSource(source.path, version), start)

    def read_recording_errors(
        self, entry: Entry, source: FileSource, start: int
    ) -> Iterator[tuple[int, bytes]]:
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


class CopyEndpoint:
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
        reply(encode_section(pack_entries(marked)))
        alike = decode_wanted_files(reader.read_section(), entries)
        self._expect(sum(entries[index].size for index in alike) // READ_PER_SENT)
        reply(encode_digests(sender.tree, alike, sender.read))
        wanted = decode_wanted_files(reader.read_section(), entries)
        self._update_totals(entries, wanted)
        reply(encode_content(sender.tree, wanted, self.progress, sender.read_recording_errors))
        self.is_sent = True
        for _ in reader.read_section():
            pass
        self._remember_transferred(entries, sender.failed)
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
        entries = unpack_entries(reader.read_section())
        target = _CopyDestination(path, name, entries)

        def find_equal_files(alike: dict[int, FileSource]) -> Iterator[int]:
            """Yield the indexes of the files in `alike` that the destination already has with the
            sender's content.  Checksums are compared unless that is already known.
            """
            for index in [*alike]:
                key = entries[index].key
                if key in self._settled or key.startswith(_SETTLED):
                    del alike[index]
                    yield index
            self._expect(sum(entries[index].size for index in alike) // READ_PER_SENT)
            reply(encode_indexes(alike))
            ours = ((n, digest_of(read_file_pieces(entries[n], alike[n]))) for n in alike)
            # Compare checksums as they arrive, so that the sender and the receiver hash in
            # parallel.
            for local, remote in zip_longest(ours, reader.read_section()):
                if local is None or remote is None:
                    raise BadStream(
                        "internal error in the file transfer: the sender returned a different "
                        "number of file checksums than requested"
                    )
                if local[1] == remote:
                    yield local[0]

        with target.open_staging_folder(find_equal_files) as staged:
            receiver = Receiver(target.stage, staged, self.progress)
            self._update_totals(entries, receiver.wanted)
            with explain_write_errors(target.destination):
                reply(receiver.request())
                receiver.receive(reader.read_section())
            target.finish(receiver.failed)
        reply([END])
        failed = [*receiver.failed.values()]
        self._remember_transferred(entries, failed)
        return failed

    def _remember_transferred(self, entries: Sequence[Entry], failed: list[OSError]) -> None:
        """Remember the copied files if this `cp` will be retried, so that the retry can skip
        them.
        """
        # The copy is retried if its only errors are files that changed meanwhile.  Remember each
        # file's key, so that the retry skips unchanged files.  A changed file gets a new key.
        if failed and all(isinstance(error, Changed) for error in failed):
            self._settled = {entry.key for entry in entries if entry.size}

    def _update_totals(self, entries: Sequence[Entry], wanted: dict[int, int]) -> None:
        """Set the copy's file and byte totals, and report how many bytes remain to transfer."""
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


class _CopyDestination:
    """Writes the files that a `cp` receives: first to a staging folder, then to their destination.

    An existing folder is never replaced, so a sender cannot swap it for a link that leads
    elsewhere.
    """

    def __init__(self, path: str, name: str, entries: list[Entry]) -> None:
        tops = [entry for entry in entries if "/" not in entry.path]
        if [(entry.path, entry.link) for entry in tops] != [(TOP, "")] or any(
            _is_temporary_copy_name(entry.path.rpartition("/")[2]) for entry in entries
        ):
            raise BadStream(
                "cannot copy the files: the sender's file list contains paths that were not "
                "requested"
            )
        of_folder = stat.S_ISDIR(entries[0].mode)
        # `mark` is a temporary subfolder, which tells a retry that this copy created `path`.
        # Without it, the retry would see an existing folder and, like `cp -r`, copy to `path/name`.
        mark = os.path.join(path, PARTIAL + _short_hash(f"/{name}")[:12])
        self._is_new = of_folder and (is_folder(mark) or not os.path.isdir(path))
        self.destination = os.path.join(path, ".")
        if not (of_folder and is_folder(mark)):
            self.destination = destination_of(path, name, of_folder=of_folder)
        above, base_name = os.path.split(self.destination)
        beside = os.path.join(
            self.destination if of_folder else above, PARTIAL + _short_hash(base_name)[:12]
        )
        self.stage = mark if self._is_new else beside
        self._entries, self._is_contents = entries, name == CONTENTS
        self._due: dict[int, str] = {}
        """The files that the destination still needs.  Maps each file's index in the sender's list
        to its temporary name in the staging folder.
        """

    @contextmanager
    def open_staging_folder(self, equal: Equal) -> Iterator[list[Entry]]:
        """Prepare the destination of a `cp`, and yield the list of files to receive.

        The files get temporary names, in a folder that stays locked during the `with` block.

        The callback `equal` finds files that the destination already has.  They are listed with
        size 0, so that they are not transferred.
        """
        entries = self._entries
        if stat.S_ISDIR(entries[0].mode):
            self._make_folder(entries[0])
        with explain_write_errors(self.destination):
            lock = _lock_staging_folder(self.stage)
        try:
            self._select_files_to_receive(equal)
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
                    os.utime(self._full_path(entry.path), ns=(time.time_ns(), entry.mtime_ns))

    def _select_files_to_receive(self, equal: Equal) -> None:
        """Create the destination's folders, and give a temporary name to each file that must be
        transferred.  The callback `equal` finds the files whose content is already there.
        """
        # Put the boot id into the temporary names, so that a partial file is not resumed after a
        # reboot: a crash may have left gaps in it.
        boot = boot_id() or os.urandom(8).hex()
        absent = sum(
            not os.path.lexists(self._full_path(entry.path))
            for entry in self._entries
            if not entry.size
        )
        check_disk_space(self.stage, 4096 * absent, absent)
        alike = {}
        for index, entry in enumerate(self._entries):
            if stat.S_ISDIR(entry.mode):
                self._make_folder(entry)
                continue
            self._due[index] = _short_hash(f"{boot} {entry.key} {entry.path}")
            if self._may_be_unchanged(entry):
                alike[index] = FileSource(self._full_path(entry.path))
        empty = [index for index in alike if not self._entries[index].size]
        for index in [*empty, *equal({n: alike[n] for n in alike if self._entries[n].size})]:
            del self._due[index]
            if os.lstat(alike[index].path).st_mode != self._entries[index].mode:
                set_mode_and_mtime(alike[index].path, self._entries[index])
        for stale in {*os.listdir(self.stage)} - {_LOCK, *self._due.values()}:
            os.unlink(os.path.join(self.stage, stale))

    def _make_folder(self, entry: Entry) -> None:
        full = self._full_path(entry.path)
        if not os.path.lexists(full):
            os.makedirs(full, 0o700, exist_ok=True)
            set_mode_and_mtime(full, entry._replace(mode=entry.mode | 0o700))
        elif not is_folder(full):
            raise OSError(
                f"{full} already exists and is not a folder; remove it, or copy elsewhere"
            )

    def _may_be_unchanged(self, entry: Entry) -> bool:
        """Return whether the file `entry` may already be at the destination, judging by size and
        mtime.

        True is not proof: two files written by the same script often have the same size and mtime.
        The caller must still compare the contents.
        """
        info = _check_replaceable(self._full_path(entry.path))
        if info is None or entry.link or not stat.S_ISREG(info.st_mode):
            return False
        times = (entry.mtime_ns - entry.mtime_ns % step for step in (1, 100, 10**3, 10**7, 10**9))
        # File systems round mtimes, so accept each common precision.
        if info.st_size != entry.size or info.st_mtime_ns not in times:
            return False
        # If the mode differs, the existing file needs a `chmod`.  Allow that only for a file with
        # no other hard links, because `chmod` would affect those too.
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
                self._move_into_place(entry, staged)
        self._is_contents &= not self._is_new
        self._is_new &= any(isinstance(error, Changed) for error in failed.values())

    def _move_into_place(self, entry: Entry, staged: str) -> None:
        """Move a received file from its temporary path `staged` to its destination.  A link or an
        empty file is created there instead.
        """
        full, first = self._full_path(entry.path), self._full_path(entry.link)
        # Check that the hard link's target, `first`, has not become a symbolic link.  That can
        # happen on a case-insensitive disk, where a symbolic link `A` overwrites the file `a`.
        if entry.link and stat.S_ISREG(entry.mode) and os.path.islink(first):
            raise BadStream(
                f"cannot copy the hard link {entry.path!r}: it would point to a symbolic link "
                "instead of a regular file"
            )
        if not entry.size:
            with atomic_replacement(full) as new:
                create_link_or_empty_file(entry, new, first)
            return
        try:
            os.replace(staged, full)
        except OSError:
            # The destination may be on another file system, so copy instead.
            with atomic_replacement(full) as new:
                copy_file(entry, FileSource(staged), new)
            os.unlink(staged)

    def _full_path(self, path: str) -> str:
        """Convert a path in the sender's file list to the path at which the file is written."""
        return self.destination + path[len(TOP) :]


def _short_hash(text: str) -> str:
    from hashlib import sha256  # noqa: PLC0415 - each keeper would carry it

    return sha256(os.fsencode(text)).hexdigest()[:32]


def _lock_staging_folder(stage: str) -> int:
    """Create the temporary folder `stage` and lock it.  If another `cp` is using the folder, wait
    for it to finish.  Return the file descriptor that holds the lock.
    """
    path = os.path.join(stage, _LOCK)
    while True:
        with suppress(FileExistsError):
            os.mkdir(stage, 0o700)
        # Try again if another `cp` has removed the folder meanwhile.
        with suppress(FileNotFoundError):
            info = os.lstat(stage)
            above = os.stat(os.path.dirname(stage) or ".")
            is_foreign = above.st_mode & stat.S_ISVTX and info.st_uid != os.geteuid()
            if is_foreign or not stat.S_ISDIR(info.st_mode):
                raise OSError(
                    f"cannot create the temporary folder {stage}: a file or another user's folder "
                    "has that name; remove it, or copy elsewhere"
                )
            with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "rb") as lock:
                with suppress(OSError):  # Some network disks have no locks.
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if os.path.samestat(os.stat(path), os.fstat(lock.fileno())):
                    return os.dup(lock.fileno())


def _check_replaceable(full: str) -> os.stat_result | None:
    """Raise OSError if the path `full` holds something that `cp` must not overwrite: anything but a
    file or symlink.  Return its `lstat`, or None if it is missing.
    """
    with suppress(FileNotFoundError):
        info = os.lstat(full)
        if stat.S_IFMT(info.st_mode) in {stat.S_IFREG, stat.S_IFLNK}:
            return info
        raise OSError(f"{full} already exists and is not a file; remove it, or copy elsewhere")
    return None


@contextmanager
def explain_write_errors(full: str) -> Iterator[None]:
    """Reword any OSError in the `with` block to say that `full` cannot be written."""
    try:
        yield
    except OSError as error:
        advice = "; free space there" if error.errno in {errno.ENOSPC, errno.EDQUOT} else ""
        raise OSError(f"{full} cannot be written: {error.strerror or error}{advice}") from error


@contextmanager
def atomic_replacement(full: str) -> Iterator[str]:
    """Yield a temporary path, and rename it to `full` if the `with` block succeeds."""
    _check_replaceable(full)
    new = os.path.join(os.path.dirname(full), PARTIAL + os.urandom(6).hex())
    try:
        with explain_write_errors(full):
            yield new
            os.replace(new, full)
    finally:
        with suppress(OSError):
            os.unlink(new)

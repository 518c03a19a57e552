"""Fetches a container's outputs.  Its shell expands globs, and the engine sends the files."""

import posixpath
import stat
import tarfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from os import fsdecode, fsencode
from shlex import quote

from msgspec import Struct

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.files import LARGE_BYTES, may_be_mistyped
from cluster_reconciler.executors.node.globs import covers, parts_of
from cluster_reconciler.executors.node.trees.listing import Entry
from cluster_reconciler.executors.node.trees.tar import END, member_of
from cluster_reconciler.executors.node.written import Expected, counts_for
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.outputs import Fetches, Transfer
from cluster_reconciler.executors.providers.docker.containers import runs
from cluster_reconciler.executors.providers.docker.disk import Disk, pieces_of
from cluster_reconciler.executors.providers.docker.engine.api import EngineRefused
from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.providers.docker.supervisor import record
from cluster_reconciler.executors.providers.docker.supervisor.image_files import (
    unchanged_from_image,
)
from cluster_reconciler.executors.providers.docker.supervisor.upload import uploaded
from cluster_reconciler.executors.providers.docker.supervisor.written import Before
from cluster_reconciler.executors.text import quoted, some
from cluster_reconciler.messages import AttemptIdentity, FetchAnswer, Fetched, NotFetched

LISTING_S = 5.0
SINGLY_MAX = 32
"""The maximum number of output files in one folder that are downloaded from a container one by one.
Each request is slow, so above this the whole folder is read and filtered.
"""
LINK_MODE = 1 << 27
"""The bit that marks a symbolic link in the file modes of Go, which the engine reports."""


def is_glob(pattern: str) -> bool:
    """Return whether the pattern has wildcards, which only a running container can expand."""
    return bool(set(pattern) & set("*?["))


class OutputFetches:
    """Tracks the output fetches of one Docker provider.  Calls for one attempt must not overlap."""

    def __init__(self) -> None:
        self._fetches = Fetches()
        self._disks: dict[AttemptIdentity, Disk] = {}
        self._doubted: dict[AttemptIdentity, bool] = {}
        """The attempts whose results may lie outside their outputs, and whether that fails them."""
        self.missing: dict[AttemptIdentity, Sequence[str] | None] = {}
        """The output patterns that matched nothing in each attempt's latest fetch, or None if that
        fetch has not completed.
        """

    def poll(
        self,
        identity: AttemptIdentity,
        paths: Sequence[str],
        folder: str,
        find: Callable[[], Disk | None],
    ) -> FetchAnswer:
        """Start or continue fetching the node's outputs, and return the progress or result.

        `find` looks up the container.  It is called only when a fetch begins, because the engine
        blocks such requests while it sends the container's files.
        """
        self.missing[identity] = None
        if (disk := self._disks.pop(identity, None) or find()) is None:
            return NotFetched("its container was removed")
        answer = self._fetches.poll(identity, folder, partial(self._bring, identity, disk, paths))
        if isinstance(answer, Fetched):
            self.missing[identity] = answer.missing
            with suppress(ProviderError):  # Without it, a later process keeps the container.
                word = "job" if len(paths) == 1 and _is_summary(disk, paths[0]) else "no "
                disk.keep({"owed": fsencode("\0".join((f"{word}\n", *paths)))})
        else:
            self._disks[identity] = disk
        return answer

    def _bring(
        self, identity: AttemptIdentity, disk: Disk, paths: Sequence[str], transfer: Transfer
    ) -> list[str]:
        fetch = Fetch(disk, transfer)
        missing = fetch.bring(paths)
        expected = transfer.expected(paths)
        unwritten, is_doubtful = fetch.examine(expected, missing)
        transfer.note_unwritten(expected, missing, unwritten)
        if expected.is_in_vain(missing, unwritten):
            self._doubted[identity] = expected.is_strict
        elif is_doubtful:
            self._doubted[identity] = False
        return missing

    def are_owed(self, identity: AttemptIdentity, disk: Disk) -> bool:
        """Return whether removing the container may lose unfetched outputs.  Raises
        ProviderError."""
        if identity in self.missing:
            return self.missing[identity] is None
        note = disk.note("owed")
        return note is not None and note.data.startswith((b"yes", b"sum"))

    def may_be_mistyped(self, identity: AttemptIdentity, disk: Disk) -> bool:
        """Return whether the last download suggests a typo in the job's output patterns.

        Raises ProviderError.
        """
        if self._doubted.get(identity):
            return True
        missing = self.missing.get(identity)
        if not missing:
            return False
        return may_be_mistyped(_entries(disk, "owed")[1:], missing, _entries(disk, "results"))

    def has_no_results(self, identity: AttemptIdentity, disk: Disk) -> bool:
        """Return whether the job may have no results in its outputs.  Raises ProviderError."""
        return identity in self._doubted or declares_nothing(disk)

    def cancel(self, identity: AttemptIdentity) -> None:
        """Cancel the fetch of the node's outputs, if one is in progress."""
        self._fetches.cancel(identity)
        self._disks.pop(identity, None)

    def forget(self, identity: AttemptIdentity) -> None:
        """Cancel and forget the fetch of the node's outputs, because its container is gone or its
        command is starting again.
        """
        self.cancel(identity)
        self.missing.pop(identity, None)
        self._doubted.pop(identity, None)

    def close(self) -> None:
        """Cancel all fetches of output files that are in progress."""
        self._fetches.close()


class _Part(Struct, frozen=True):
    """A file or folder that is fetched with one request to the engine."""

    name: str
    """The path of the file or folder to fetch, relative to the working folder."""
    source: str
    """The absolute path in the container from which the file or folder is read.  Behind a symbolic
    link, this path can be unrelated to `name`.
    """
    above: tuple[str, ...]
    """The folders that contain the symbolic links followed to reach this path.  They are used to
    detect cycles.
    """
    is_filtered: bool = False


class Fetch:
    """Copies a node's output files out of its container.

    A symbolic link that points to another output is kept, as a relative link.  For any other link,
    the file or folder that it points to is copied.
    """

    def __init__(self, disk: Disk, transfer: Transfer) -> None:
        self._disk, self._transfer = disk, transfer
        self._tops: set[str] = set()
        self._waiting: list[_Part] = []
        self._behind_links: Counter[str] = Counter()
        """The number of bytes fetched through each symbolic link, by its path."""
        self._created = int(datetime.fromisoformat(disk.container["Created"]).timestamp())
        self._older: dict[str, str] = {}
        """The names of the fetched files that are older than the container, by their full paths."""
        self._matches: dict[str, list[str]] = {}
        self._links: dict[str, str] = {}
        self._times: dict[str, float] = {}
        """The modification time of each fetched file, by its name."""

    def bring(self, patterns: Sequence[str]) -> list[str]:
        """Copy the files that match `patterns` out of the container, and return the patterns that
        match nothing.  Raises ProviderError.
        """
        if "inputs" in uploaded(self._disk) and record.read(self._disk) is None:
            return list(patterns)  # No command has begun; see `files.outputs_to_fetch`.
        matches = {pattern: self._match(pattern) for pattern in patterns}
        self._matches = matches
        self._tops = {path for paths in matches.values() for path in paths}
        by_folder = defaultdict(list)
        for top in sorted(self._tops):
            if not top or not self._is_wanted(posixpath.dirname(top)):
                by_folder[posixpath.dirname(top)].append(top)
        for folder, tops in by_folder.items():
            is_filtered = len(tops) > SINGLY_MAX
            for name in [folder] if is_filtered else tops:
                self._waiting.append(_Part(name, self._full(name), (), is_filtered))
        while self._waiting:
            self._receive(self._waiting.pop())
        if self._older:
            with suppress(ProviderError):  # The fetch matters more.
                self._warn_of_image_files()
        return [pattern for pattern, paths in matches.items() if not paths]

    def examine(self, expected: Expected, missing: Sequence[str]) -> tuple[list[str], bool]:
        """Return the entries that `bring` has found unwritten, and `Expected.is_doubtful`."""
        before = Before(self._disk)

        def is_written(glob: str, ignored: Sequence[str]) -> bool:
            for times in self._files_of(glob):
                files = {name: times[name] for name in times if counts_for(glob, name, ignored)}
                if files and (glob in expected.carried or before.has_written(files)):
                    return True
            return False

        def is_file(glob: str) -> bool:
            return posixpath.normpath(glob) in self._times

        present = (glob for glob in expected.required if glob not in missing)
        unwritten = [glob for glob in present if not is_written(glob, expected.summaries)]
        return unwritten, expected.is_doubtful(is_written, is_file)

    def _files_of(self, glob: str) -> Iterator[dict[str, float]]:
        """Yield the fetched files of an entry, and then those of other entries that it links to."""
        yield {name: time for name, time in self._times.items() if covers(glob, name)}
        inner = (name for name in self._links if covers(glob, name))
        for path in (*self._matches[glob], *inner):
            target = self._followed(path)
            if target != path:
                inside = (name for name in self._times if f"{name}/".startswith(f"{target}/"))
                yield {name: self._times[name] for name in inside}

    def _followed(self, path: str) -> str:
        """Return the name under which a path was fetched, which may lead through fetched links."""
        for _ in self._links:  # This bound ends a circle.
            link = next((name for name in self._links if f"{path}/".startswith(f"{name}/")), None)
            if link is None:
                break
            target = posixpath.join(posixpath.dirname(link), self._links[link])
            path = posixpath.normpath(target + path.removeprefix(link))
        return path

    def _warn_of_image_files(self) -> None:
        sent = {path for upload in uploaded(self._disk).values() for path in upload["paths"]}
        unsent = {path for path, name in self._older.items() if name not in sent}
        if old := unchanged_from_image(self._disk, unsent):
            logger.warning(
                "fetched to {}, although it is from the image and the job has not written it: {}; "
                "list it in .dockerignore, and build the image again",
                self._transfer.folder,
                some(sorted(quoted(self._older[path]) for path in old), 3),
            )

    def _match(self, pattern: str) -> list[str]:
        parts = parts_of(pattern)
        if not is_glob(pattern):
            path = "/".join(parts)
            return [path] if self._real(self._full(path)) else []
        printed = self._disk.run(f"{lives.MATCH}\ncr_match ./ {quote('/'.join(parts) + '/')}")
        if printed is None:
            raise ProviderError(f"its container stopped while it looked for {pattern}")
        return ["/".join(parts_of(path)) for path in fsdecode(printed).split("\0")[:-1]]

    def _full(self, name: str) -> str:
        return posixpath.join(self._disk.folder, name).rstrip("/")

    def _real(self, path: str) -> str | None:
        """Resolve `path` in the container if it is a symbolic link, and otherwise return it
        unchanged.  Return None for a missing file or a broken link.
        """
        try:
            info = self._disk.stat(path)
            if info and info["mode"] & LINK_MODE:
                return str(info["linkTarget"]) if self._disk.stat(info["linkTarget"]) else None
        except EngineRefused as refused:
            if "too many" not in str(refused):  # Links in a circle.
                raise
            return None
        return path if info else None

    def _receive(self, part: _Part) -> None:
        real = self._real(part.source)
        if (
            real
            and real != part.source
            and not part.is_filtered
            and (link := self._link_within(part.name, real))
        ):
            self._links[part.name] = link
            entry = Entry(part.name, stat.S_IFLNK | 0o777, 0, time.time_ns(), 0, link)
            self._transfer.receive([*member_of(entry), END])
            return
        if real is None or any(
            f"{parent}/".startswith(real.rstrip("/") + "/") for parent in part.above
        ):
            return
        with self._disk.get(real) as response:
            if response is None:
                raise ProviderError(f"{real} has disappeared from its container")
            self._transfer.receive(pieces_of(response), partial(self._destination, part, real))

    def _destination(self, part: _Part, real: str, member: tarfile.TarInfo) -> str | None:
        inner = member.name.partition("/")[2].rstrip("/")
        name = posixpath.join(part.name, inner).rstrip("/")
        if part.is_filtered and not self._is_wanted(name):
            return None
        source = posixpath.join(real, inner)
        if member.issym():
            target = posixpath.normpath(posixpath.join(posixpath.dirname(name), member.linkname))
            is_within = f"{target}/".startswith(f"{part.name}/") and not part.is_filtered
            is_direct = real == self._full(part.name) and target.split("/")[0] not in {"", ".."}
            if link := self._link_within(name, member.linkname):
                member.linkname = link
            elif member.linkname[:1] == "/" or not (
                is_within or (is_direct and self._is_wanted(target))
            ):
                self._waiting.append(_Part(name, source, (*part.above, posixpath.dirname(source))))
                return None
        elif member.islnk() and not self._destination(part, real, tarfile.TarInfo(member.linkname)):
            self._waiting.append(_Part(name, source, part.above))
            return None
        if member.issym():
            self._links[name] = member.linkname
        elif member.isreg() or member.islnk():
            self._times.setdefault(name, member.mtime)  # A hard link asks again, without a time.
        if member.isreg() and member.mtime < self._created:
            self._older[source.rstrip("/")] = name
        if real != self._full(part.name) and member.isreg():
            self._behind_links[part.name] += member.size
            if self._behind_links[part.name] >= LARGE_BYTES:
                self._transfer.warn_of_link(part.name, self._behind_links[part.name])
        return name

    def _link_within(self, name: str, target: str) -> str:
        """Convert the absolute `target` of the symbolic link `name` to a relative path, so that the
        link still works after the fetch.

        Return "" unless the target is one of the outputs being fetched.
        """
        top = posixpath.join(self._disk.folder, "")
        if ".." in parts_of(target) or not f"{target}/".startswith(top):
            return ""
        path = "/".join(parts_of(target[len(top) :]))
        is_within = self._is_wanted(path) and not f"{path}/".startswith(f"{name}/")
        return posixpath.relpath(f"/{path}", f"/{posixpath.dirname(name)}") if is_within else ""

    def _is_wanted(self, path: str) -> bool:
        return path in self._tops or (bool(path) and self._is_wanted(posixpath.dirname(path)))


def declares_nothing(disk: Disk) -> bool:
    """Return whether the container ran a job that declares no output files, apart from an optional
    summary file.  Raises ProviderError.
    """
    note = disk.note("owed")
    return note is not None and note.data.startswith((b"job", b"sum"))


def _is_summary(disk: Disk, path: str) -> bool:
    """Return whether `path` is the job's summary file.

    The summary is recognized by elimination: it is the only fetched file that is not listed in the
    job's `outputs`.
    """
    if declares_nothing(disk):
        return True
    note = disk.note("results")
    return note is not None and fsencode(path) not in note.data.split(b"\0")


def _entries(disk: Disk, name: str) -> list[str]:
    """Return the NUL-separated entries of the container's state file `name`, if it exists."""
    note = disk.note(name)
    return fsdecode(note.data).split("\0") if note else []


def left_behind(disk: Disk) -> list[str]:
    """List the files that the container's command created or rewrote, and that no output covers.
    The list may be incomplete.
    """
    with suppress(ProviderError):
        before = disk.note("before") if runs(disk.container) else None
        if before is None or not before.data:
            return []
        now = disk.run(lives.listing(disk.mounts_in_folder()), LISTING_S) or b""
        known = set(before.data.split(b"\0"))
        new = [fsdecode(path) for path in now.split(b"\0") if path not in known]
        brought = {path for upload in uploaded(disk).values() for path in upload["paths"]}
        new = [path for path in new if path not in brought]
        with suppress(ProviderError):  # The new files count in any case.
            new += _rewritten(disk, brought)
        if not new:
            return []
        patterns = _entries(disk, "owed")[1:]
        return [path for path in new if not any(covers(pattern, path) for pattern in patterns)]
    return []


def _rewritten(disk: Disk, paths: set[str]) -> list[str]:
    """Return the `paths` whose size or mtime the command has changed.  Raises ProviderError."""
    note = disk.note("states") if paths else None
    if note is None:
        return []
    before = _states_in(note.data)
    now = _states_in(disk.run(lives.file_states(disk.mounts_in_folder()), LISTING_S) or b"")
    return sorted(path for path in paths.intersection(before, now) if before[path] != now[path])


def _states_in(printed: bytes) -> dict[str, str]:
    lines = (line.partition("/") for line in fsdecode(printed).split("\n")[:-1])
    return {path: state for state, _, path in lines}

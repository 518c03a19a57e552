"""Describes a folder of outputs in bounded time, and later tells whether a folder has those files.

Only names and contents count, so a copy of the folder has the same files.
"""

import os
import stat
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from itertools import islice

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.format import is_safe_relative_path
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file
from cluster_reconciler.messages.records import Condition, JobRecord, OutputFile

FILES_MAX = 1000
BYTES_MAX = 16 * 2**20
LISTED_MAX = 64
SAMPLES = 8
SAMPLE_BYTES = 4096
SAMPLED = "~"
"""The prefix of a digest for which not everything was read.  Such a digest is good enough to tell
a job's folders apart, but does not prove that two folders are identical.
"""
READING_S = 2.0
SETTLED_S = 0.05
CACHED_BYTES_MIN = 2**17
"""A comparison is cached if it covers this much.  Opening a file counts as OPENING_BYTES."""
OPENING_BYTES = 2**14
_CHANGED_BY_USE = frozenset({".DS_Store", "__pycache__", ".git"})
"""The files and folders that change when the outputs are merely used."""

_Suspects = list[tuple[OutputFile, os.stat_result]]


def with_file_listing(job: JobRecord, folder: str, mask: Callable[[str], str] = str) -> JobRecord:
    """Return the job's record with a description of the files in `folder`, if that is readable.

    A file is not listed if `mask` finds a secret in its name.
    """
    digest = sha256()
    left = BYTES_MAX
    files = list[OutputFile]()
    try:
        entries = [*islice(_walk_breadth_first(folder), FILES_MAX + 1)]
        is_sampled = len(entries) > FILES_MAX
        for path, entry in entries:
            content = os.readlink(entry) if entry.is_symlink() else ""
            if entry.is_file(follow_symlinks=False):
                info = entry.stat()
                is_large = info.st_size > left
                if not is_large:
                    left -= info.st_size
                is_sampled |= is_large
                content = _hash_file(entry.path, info.st_size, samples=is_large)
                if path.isprintable() and _CHANGED_BY_USE.isdisjoint(path.split("/")):
                    files.append(OutputFile(path, info.st_size, content, _change_stamp(info)))
            digest.update(ascii((path, content)).encode())
        inode = os.stat(folder).st_ino
        count = _count_files(folder) if len(entries) > LISTED_MAX else 0
    except OSError:
        return replace(job, files="", listed=(), file_count=0)
    files.sort(key=lambda file: (file.path.count("/"), -file.size))
    listed = tuple(file for file in files[:LISTED_MAX] if mask(file.path) == file.path)
    total = _short_digest(digest.hexdigest(), is_sampled=is_sampled)
    return replace(job, files=total, listed=listed, file_count=count, inode=inode)


def has_untouched_outputs(folder: str, job: JobRecord) -> bool:
    """Return whether sizes, times and inodes show that `folder` has the job's files unchanged.

    This is only a quick check.  If it returns False, use an `OutputFilesChecker` to compare
    contents.
    """
    if job.file_count or not job.listed:
        return False
    try:
        for file in job.listed:
            info = os.stat(f"{folder}/{file.path}")
            if file.stamp == 0 or file.stamp != _change_stamp(info) or file.size != info.st_size:
                return False
    except OSError, ValueError:
        return False
    return True


class OutputFilesChecker:
    """Checks whether a folder still has the output files that a job's record lists.

    A file is read only if it may have been written after it was recorded.
    """

    def __init__(self, *, waits: bool = False) -> None:
        """Limit the time spent on reading files to READING_S, or set no limit if `waits` is true.

        Once that time is used up, a folder that needs reading gets the condition "unchecked".
        """
        self._left_s = float("inf") if waits else READING_S

    def check_output_files(self, folder: str, job: JobRecord) -> Condition:
        """Return whether `folder` has the files that the job produced.  Added files are ignored."""
        # Ignore incidental files such as `thumbs.db`, unless the job has written nothing else.
        listed = [
            file for file in job.listed if not is_editor_or_desktop_file(file.path)
        ] or job.listed
        try:
            found: _Suspects = []
            for file in listed:
                with suppress(FileNotFoundError, NotADirectoryError):
                    found.append((file, os.stat(f"{folder}/{file.path}")))
            if listed and not found and not (job.file_count and _count_files(folder)):
                return "gone"
            if any(i.st_size != file.size or not stat.S_ISREG(i.st_mode) for file, i in found):
                return "edited"
            suspects = [(file, info) for file, info in found if _may_be_rewritten(file, info)]
            rest = (
                self._compare_contents(folder, job, suspects)
                if suspects or job.file_count
                else "intact"
            )
        except FileNotFoundError, NotADirectoryError:
            return "gone"
        except OSError, ValueError:
            return "unchecked"
        return "partial" if len(found) < len(listed) and rest != "edited" else rest

    def _compare_contents(self, folder: str, job: JobRecord, suspects: _Suspects) -> Condition:
        """Return whether a job's outputs are "intact", "edited" or "partial", by hashing files.

        `suspects` are the files that may have been rewritten.  Return "unchecked" if the time for
        reading is used up, or if a path is unsafe.
        """
        if self._left_s <= 0 or not all(is_safe_relative_path(file.path) for file, _ in suspects):
            return "unchecked"
        began = time.monotonic()
        try:
            if not _hashes_match(folder, suspects):
                return "edited"
            return (
                "partial" if job.file_count and _count_files(folder) < job.file_count else "intact"
            )
        finally:
            self._left_s -= time.monotonic() - began


def _may_be_rewritten(file: OutputFile, info: os.stat_result) -> bool:
    """Return whether a file may have been written since it was recorded, and needs hashing."""
    has_stamp = file.stamp != 0 and file.stamp == _change_stamp(info)
    return file.size > 0 and not has_stamp


def _hashes_match(folder: str, suspects: _Suspects) -> bool:
    """Return whether the files have their recorded hashes.  A costly answer is cached on disk."""
    note = None
    is_settled = all(abs(time.time() - info.st_ctime) > SETTLED_S for _, info in suspects)
    if is_settled and sum(file.size + OPENING_BYTES for file, _ in suspects) >= CACHED_BYTES_MIN:
        key = [(file.hash, i.st_ino, i.st_mtime_ns, i.st_ctime_ns) for file, i in suspects]
        with suppress(OSError, ProviderError, KeyError):
            # The file `note` caches whether the hashes match.  Store it in `input-hashes`, because
            # old files in that folder are deleted automatically.
            note = default_state_dir() / "input-hashes" / sha256(ascii(key).encode()).hexdigest()
            return {b"1": True, b"0": False}[note.read_bytes()]
    are_same = all(
        file.hash
        == _hash_file(f"{folder}/{file.path}", file.size, samples=file.hash[:1] == SAMPLED)
        for file, _ in suspects
    )
    if note:
        with suppress(OSError):
            note.parent.parent.mkdir(0o700, parents=True, exist_ok=True)
            note.parent.mkdir(0o700, exist_ok=True)
            note.write_bytes(b"%d" % are_same)
    return are_same


def _change_stamp(info: os.stat_result) -> int:
    """Return a number that changes when the file is written, or 0 if its time is too coarse.

    The ctime is left out, because it also changes when a hard link is made or removed.
    """
    return (info.st_mtime_ns + info.st_ino) % 2**53 if info.st_mtime_ns % 10**9 else 0


def _hash_file(path: str, size: int, *, samples: bool) -> str:
    """Hash a file's size and content.  With `samples`, read only evenly spaced blocks."""
    digest = sha256(b"%d " % size)
    with open(path, "rb") as file:
        if samples:
            for number in range(SAMPLES + 1):
                offset = max(0, size - SAMPLE_BYTES) * number // SAMPLES
                digest.update(os.pread(file.fileno(), SAMPLE_BYTES, offset))
        else:
            digest.update(file.read(min(size, BYTES_MAX)))
    return _short_digest(digest.hexdigest(), is_sampled=samples)


def _short_digest(digest: str, *, is_sampled: bool) -> str:
    """Shorten a hash to 16 characters, with a prefix if only samples of the content were read."""
    prefix = SAMPLED if is_sampled else ""
    return prefix + digest[:16]


def _count_files(folder: str) -> int:
    """Count the files in the folder and below it, up to ten times FILES_MAX."""
    files = (1 for _, entry in _walk_breadth_first(folder, _CHANGED_BY_USE) if not entry.is_dir())
    return sum(islice(files, 10 * FILES_MAX))


def _walk_breadth_first(
    folder: str, skipped: frozenset[str] = frozenset()
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield everything in the folder with its relative path, the upper levels first."""
    prefixes = deque([""])
    while prefixes:
        prefix = prefixes.popleft()
        for entry in sorted(os.scandir(f"{folder}/{prefix}"), key=lambda entry: entry.name):
            if entry.name not in skipped:
                yield prefix + entry.name, entry
                if entry.is_dir(follow_symlinks=False):
                    prefixes.append(f"{prefix}{entry.name}/")

"""Computes a digest of a folder of outputs, which survives a copy and takes bounded time."""

import os
from collections.abc import Iterator
from hashlib import sha256
from itertools import islice

FILES_MAX, BYTES_MAX, SAMPLE_BYTES = 1000, 16 * 1024 * 1024, 4096
SAMPLED = "~"
"""The prefix of a digest for which not everything was read.  Such a digest is good enough to tell
a job's folders apart, but does not prove that two folders are identical.
"""


def digest_of(folder: str) -> str:
    """Return a digest of the names and content of the folder's files, or "" if it is unreadable."""
    digest, left = sha256(), BYTES_MAX
    try:
        entries = [*islice(_entries(folder), FILES_MAX + 1)]
        is_sampled = len(entries) > FILES_MAX
        for entry in entries:
            size = entry.stat().st_size if entry.is_file(follow_symlinks=False) else 0
            link = os.readlink(entry) if entry.is_symlink() else ""
            digest.update(ascii((entry.path.removeprefix(folder), size, link)).encode())
            if not size:
                continue
            with open(entry, "rb") as file:
                if size <= left:
                    left -= size
                    digest.update(file.read(size))
                else:
                    is_sampled = True
                    for offset in (0, size // 2, max(0, size - SAMPLE_BYTES)):
                        digest.update(os.pread(file.fileno(), SAMPLE_BYTES, offset))
    except OSError:
        return ""
    return SAMPLED * is_sampled + digest.hexdigest()[:16]


def _entries(folder: str) -> Iterator[os.DirEntry[str]]:
    folders = [folder]
    while folders:
        for entry in sorted(os.scandir(folders.pop()), key=lambda entry: entry.name):
            yield entry
            if entry.is_dir(follow_symlinks=False):
                folders.append(entry.path)

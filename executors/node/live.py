"""Lists and reads the summary files of a running job.  `executors/live.py` is the other end.

This only reads, and needs nothing from the keeper, so it works with nodes of any release.
"""

from __future__ import annotations

import os
import stat
import time
from binascii import b2a_base64
from contextlib import suppress

from cluster_reconciler.executors.node.files import paths_matching

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Iterable

FILES_MAX = 200


def summary_globs(summary: str) -> tuple[str, str]:
    """Return the globs that find a job's metric files, given its `summary` setting.

    If `summary` names a folder, they match the TensorBoard event files in it.
    """
    return summary, f"{summary}/**/*tfevents*"


def answer_metric_file_request(work: str, question: dict[str, Any]) -> dict[str, Any]:
    """Answer the reconciler's request to list or read a running job's metric files.

    A `question` with "spans" asks for byte ranges of one file.  Raises OSError.
    """
    if "spans" in question:
        return read_byte_ranges(work, question)
    globs = summary_globs(question["summary"])
    matches = {path for glob in globs for path in paths_matching(work, glob, lambda *_: None)}
    return list_newest_files(work, matches)


def list_newest_files(work: str, paths: Iterable[str]) -> dict[str, Any]:
    """Return the present time, and the size, mtime and inode of the newest files among `paths`.

    Up to `FILES_MAX + 1` files are listed, so that the receiver can tell that there are too many.
    """
    files = []
    for path in paths:
        with suppress(FileNotFoundError):
            info = os.stat(os.path.join(work, path))
            if stat.S_ISREG(info.st_mode):
                files.append((path, info.st_size, info.st_mtime, info.st_ino))
    files.sort(key=lambda file: -file[2])
    return {"now": time.time(), "files": files[: FILES_MAX + 1]}


def read_byte_ranges(work: str, question: dict[str, Any]) -> dict[str, Any]:
    """Read each (offset, length) of `question["spans"]` from the file `question["path"]`."""
    try:
        descriptor = os.open(os.path.join(work, question["path"]), os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return {"data": ""}
    try:
        data = b"".join(os.pread(descriptor, size, offset) for offset, size in question["spans"])
    finally:
        os.close(descriptor)
    return {"data": b2a_base64(data, newline=False).decode()}

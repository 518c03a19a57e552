"""Stores calls on the disk, so that a large piece which several calls have is there only once.

Python runs a zip archive and a folder alike.  A small call is an archive.  A large call is a
folder, whose large files are hard links to those in `.shared`.
"""

import io
import os
import shutil
import tempfile
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.functions.pickling import LARGE

SHARED = ".shared"


def save(path: Path, archive: bytes, members: Mapping[str, bytes]) -> None:
    """Write a call whole or not at all, so that only this user can read it.

    `archive` has the members that all calls have, and `members` the others by their names.
    """
    os.makedirs(path.parent, 0o700, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as folder:
        draft = Path(folder, "draft")
        if any(len(content) >= LARGE for content in members.values()):
            _write_folder(draft, archive, members, path.with_name(SHARED))
        else:
            _write_archive(draft, archive, members)
        if draft.is_dir() or path.is_dir():  # Only a file can replace a file in one step.
            remove(path)
        os.replace(draft, path)


def remove(path: Path) -> None:
    """Delete a call, and the large pieces that no other call has."""
    with suppress(OSError):
        if not path.is_dir():
            path.unlink()
            return
        shutil.rmtree(path)
        for piece in path.with_name(SHARED).iterdir():
            if piece.stat().st_nlink == 1:
                piece.unlink()


def _write_archive(path: Path, archive: bytes, members: Mapping[str, bytes]) -> None:
    content = io.BytesIO(archive)
    with zipfile.ZipFile(content, "a") as extended:
        for name, member in members.items():
            extended.writestr(name, member)
    path.touch(0o600)
    path.write_bytes(content.getvalue())


def _write_folder(folder: Path, archive: bytes, members: Mapping[str, bytes], shared: Path) -> None:
    folder.mkdir(0o700)
    zipfile.ZipFile(io.BytesIO(archive)).extractall(folder)
    shared.mkdir(0o700, exist_ok=True)
    for name, content in members.items():
        if len(content) < LARGE:
            (folder / name).write_bytes(content)
        else:
            _write_once(folder / name, content, shared / sha256(content).hexdigest())


def _write_once(path: Path, content: bytes, shared: Path) -> None:
    """Make `path` a hard link to `shared`, or else write it and offer it to later calls."""
    with suppress(OSError):
        if shared.stat().st_size == len(content):  # A crash of the machine may have cut it short.
            os.link(shared, path)
            return
    path.write_bytes(content)
    with suppress(OSError):  # Without hard links, each call has its own copy.
        shared.unlink(missing_ok=True)
        os.link(path, shared)

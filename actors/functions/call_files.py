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


def save_call(path: Path, archive: bytes, members: Mapping[str, bytes]) -> None:
    """Store a pickled call atomically at `path`, readable only by this user.

    `archive` is a zip of the files that are the same for all calls.  `members` maps the names of
    this call's own files to their contents.
    """
    os.makedirs(path.parent, 0o700, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as folder:
        draft = Path(folder, "draft")
        if any(len(content) >= LARGE for content in members.values()):
            _store_call_as_folder(draft, archive, members, path.with_name(SHARED))
        else:
            _store_call_as_zip(draft, archive, members)
        # If `draft` or `path` is a folder, `os.replace` cannot overwrite `path`, so delete it
        # first.
        if draft.is_dir() or path.is_dir():
            remove(path)
        os.replace(draft, path)


def remove(path: Path) -> None:
    """Delete a stored function call, and the shared files that no other call links to."""
    with suppress(OSError):
        if not path.is_dir():
            path.unlink()
            return
        shutil.rmtree(path)
        for piece in path.with_name(SHARED).iterdir():
            if piece.stat().st_nlink == 1:
                piece.unlink()


def _store_call_as_zip(path: Path, archive: bytes, members: Mapping[str, bytes]) -> None:
    """Store a function call at `path` as a zip file: `archive` plus the files in `members`."""
    content = io.BytesIO(archive)
    with zipfile.ZipFile(content, "a") as extended:
        for name, member in members.items():
            extended.writestr(name, member)
    path.touch(0o600)
    path.write_bytes(content.getvalue())


def _store_call_as_folder(
    folder: Path, archive: bytes, members: Mapping[str, bytes], shared: Path
) -> None:
    """Store a function call as a folder: the unpacked zip `archive` plus the files in `members`.

    Large files are hard-linked with the folder `shared`, so that equal content is stored once.
    """
    folder.mkdir(0o700)
    zipfile.ZipFile(io.BytesIO(archive)).extractall(folder)
    shared.mkdir(0o700, exist_ok=True)
    for name, content in members.items():
        if len(content) < LARGE:
            (folder / name).write_bytes(content)
        else:
            _link_or_write(folder / name, content, shared / sha256(content).hexdigest())


def _link_or_write(path: Path, content: bytes, shared: Path) -> None:
    """Create `path` as a hard link to the file `shared`, or else by writing `content`.

    A newly written file is then linked as `shared`, so that later calls need no copy of their own.
    """
    with suppress(OSError):
        # Check the size, because a crash of the computer may have truncated the shared file.
        if shared.stat().st_size == len(content):
            os.link(shared, path)
            return
    path.write_bytes(content)
    # Link the new file to `shared`, so that later calls can reuse it.  Ignore a failure, which only
    # means that each call stores its own copy.
    with suppress(OSError):
        shared.unlink(missing_ok=True)
        os.link(path, shared)

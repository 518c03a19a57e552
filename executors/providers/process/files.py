"""Reads and removes files in a lease's folder, where the node's command may have put anything.

Reading never blocks.  Removing never enters another file system, and works at any depth.
"""

import os
import shutil
import stat
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node.machine import opened, read_file

MOUNTS = Path("/proc/self/mountinfo")
REMOVE_SECONDS = 60.0
FILE_BYTES_MAX = 1024 * 1024
"""Our own files are much smaller."""


def read_regular_file(path: Path | str, *, last_bytes: int | None = None) -> bytes:
    """The file's content, or the end of it.  Raises OSError also if it is too large, or is no
    regular file: a pipe would block, and a link may point to any file."""
    with opened(path, os.O_RDONLY | os.O_NOFOLLOW) as descriptor:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise OSError(f"{path}: expected a regular file")
        if last_bytes is not None:
            return os.pread(descriptor, last_bytes, max(0, found.st_size - last_bytes))
        if found.st_size > FILE_BYTES_MAX:
            raise OSError(f"{path}: expected at most {FILE_BYTES_MAX} bytes")
        return os.read(descriptor, found.st_size)


def regain(path: Path) -> None:
    """Let the owner into the folder again, if the node has changed its mode."""
    with suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode) and stat.S_IMODE(mode) != 0o700:
            path.chmod(0o700)


def is_folder(path: Path) -> bool:
    """False for a link to one."""
    try:
        return stat.S_ISDIR(os.lstat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return False


def remove_tree(path: Path) -> bool:
    """Remove a folder with all its content, or a file.  True if nothing is left.  Raises OSError
    if another file system is mounted there, whose files must not be removed."""
    try:
        path.unlink()
    except OSError:
        refuse_mounts(path)
    else:
        return True
    try:
        shutil.rmtree(path)
    except FileNotFoundError:
        pass
    except (OSError, RecursionError):
        if not path.is_symlink():
            _remove_what_resists(path)
    return not os.path.lexists(path)


def remove_flat(path: Path, names: Iterable[str]) -> bool:
    """Remove a folder that has only these files, with far fewer system calls than `remove_tree`.
    False: something is left for that.  Call `refuse_mounts` first."""
    try:
        with opened(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW) as folder:
            for name in names:
                os.unlink(name, dir_fd=folder)
        os.rmdir(path)
    except OSError:
        return False
    return True


def _remove_what_resists(path: Path) -> None:
    """Remove folders that their owner may not change, or that are too deep for `rmtree`, which
    recurses.  These two commands can."""
    for command in (("chmod", "-R", "u+rwx"), ("rm", "-rf")):
        with suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(
                [*command, "--", str(path)],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=REMOVE_SECONDS,
                check=False,
            )


def refuse_mounts(path: Path) -> None:
    """Raises OSError if another file system is mounted on the folder or below it."""
    if mounted := mounts_at(path):
        raise OSError(f"a file system is mounted at {mounted[0]}: unmount that first")


def mounts_at(path: Path) -> list[str]:
    """Where other file systems are mounted, on the folder or below it.  Empty if that cannot be
    read."""
    table, own = read_file(str(MOUNTS)), os.fsencode(path)
    if own not in table and b"\\" not in table:
        return []
    points = (_unescaped(line.split(b" ")[4]) for line in table.splitlines())
    return [os.fsdecode(point) for point in points if point == own or point.startswith(own + b"/")]


def _unescaped(point: bytes) -> bytes:
    """The kernel writes a blank, for example, as a backslash and three octal digits."""
    return point.decode("unicode_escape").encode("latin-1") if b"\\" in point else point

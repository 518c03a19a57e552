"""Reads and removes files in a lease's folder, where the node's command may have put anything.

Reading never blocks.  Removing never enters another file system, and works at any depth.
"""

import os
import shutil
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node.machine import open_descriptor, read_file

MOUNTS = Path("/proc/self/mountinfo")
REMOVE_SECONDS = 60.0
FILE_BYTES_MAX = 1024 * 1024
"""The largest state file of a local node that is read, so that a damaged file cannot exhaust the
memory.  Real state files are much smaller.
"""


def read_regular_file(path: Path | str, *, last_bytes: int | None = None) -> bytes:
    """Read a whole file, or only its last `last_bytes` bytes.

    Raises OSError for anything but a regular file, because a pipe would block and a symbolic link
    could point anywhere.  Without `last_bytes`, a file over `FILE_BYTES_MAX` raises OSError too.
    """
    with open_descriptor(path, os.O_RDONLY | os.O_NOFOLLOW) as descriptor:
        info = os.fstat(descriptor)
        if not stat.S_ISREG(info.st_mode):
            raise OSError(f"cannot read {path}: expected a regular file")
        if last_bytes is not None:
            return os.pread(descriptor, last_bytes, max(0, info.st_size - last_bytes))
        if info.st_size > FILE_BYTES_MAX:
            raise OSError(f"cannot read {path}: the file is larger than {FILE_BYTES_MAX} bytes")
        return os.read(descriptor, info.st_size)


def restore_permissions(path: Path) -> None:
    """Reset the folder's mode to 0700, in case the node's command has changed it."""
    with suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode) and stat.S_IMODE(mode) != 0o700:
            path.chmod(0o700)


def is_folder(path: Path) -> bool:
    """Return whether the path is a real folder, and not a symbolic link to one."""
    try:
        return stat.S_ISDIR(os.lstat(path).st_mode)
    except FileNotFoundError, NotADirectoryError:
        return False


def remove_tree(path: Path, *, is_large: bool = False) -> bool:
    """Delete a file or a whole folder, and return whether nothing is left.

    With `is_large`, run `rm -rf`, which is faster and does not hold up other threads.

    Raises OSError if another file system is mounted there, whose files must not be deleted.
    """
    try:
        path.unlink()
    except OSError:
        raise_if_mounted(path)
    else:
        return True
    if is_large:
        _run_ignoring_errors(path, "rm", "-rf")
    try:
        shutil.rmtree(path)
    except FileNotFoundError:
        pass
    except OSError, RecursionError:
        if not path.is_symlink():
            _force_remove(path)
    return not os.path.lexists(path)


def _force_remove(path: Path) -> None:
    """Delete a folder with `chmod` and `rm`, if it is read-only or too deep for `shutil.rmtree`."""
    _run_ignoring_errors(path, "chmod", "-R", "u+rwx")
    _run_ignoring_errors(path, "rm", "-rf")


def _run_ignoring_errors(path: Path, *command: str) -> None:
    """Run a program such as `rm -rf` on `path`, and ignore any failure or timeout."""
    with suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(
            [*command, "--", str(path)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=REMOVE_SECONDS,
            check=False,
        )


def raise_if_mounted(path: Path) -> None:
    """Raise OSError if another file system is mounted on the folder or below it."""
    if mounted := mount_points_under(path):
        raise OSError(f"a file system is mounted at {mounted[0]}; unmount it first")


def mount_points_under(path: Path) -> list[str]:
    """Return the mount points at or below the folder, or [] if the mount table cannot be read."""
    table, folder = read_file(str(MOUNTS)), os.fsencode(path)
    if folder not in table and b"\\" not in table:
        return []
    points = (_unescape_mount_point(line.split(b" ")[4]) for line in table.splitlines())
    return [
        os.fsdecode(point) for point in points if point == folder or point.startswith(folder + b"/")
    ]


def _unescape_mount_point(point: bytes) -> bytes:
    """Decode the octal escapes with which the kernel writes spaces and the like in a mount
    point."""
    return point.decode("unicode_escape").encode("latin-1") if b"\\" in point else point

"""Manages the directories of tasks that take turns on one machine and share its working folder.

    NAME/               the node directory of the machine; its setup has run in `NAME/work`
    NAME/setup.json     what the setup has left there, apart from the code as it was delivered
    NAME/layer.json     what `install` has left there; see `keeper/layer_record.py`
    NAME/task-N/        a task directory: the records of one task, as in any node directory
    NAME/task-N/work    a link to `NAME/work`, because a virtual environment has absolute paths

A task occupies the machine exactly while its link exists, and a machine has at most one such link.
Functions raise OSError.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.layer_record import (
    FOLDER_SIGNATURE,
    PackageBuildRecord,
    stat_fingerprint,
)
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.keeper.presence import TASK_PREFIX as TASK_PREFIX  # noqa: PLC0414
from cluster_reconciler.executors.node.machine import names_in, read_file, read_json_object
from cluster_reconciler.executors.node.setup_links import restore_links
from cluster_reconciler.executors.node.trees.delivery import (
    CODE,
    INPUTS,
    delivered_at,
    delivered_paths,
)
from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream, unpack_entries

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Container, Iterator

    from cluster_reconciler.executors.node.trees.listing import Entry

SETUP_FILE = "setup.json"
_CODE_RECORDS = f"{CODE}.list", f"{CODE}.entries", f"{CODE}.name"
"""The metadata files that record which code was uploaded to the working folder.  On a reused
machine, each task inherits them from the previous task.
"""
_PROGRAM_BYTES_MAX = 256 * 2**20
"""Limits the hashing after a setup, because a whole data set may have execute bits."""
_BYTECODE = "__pycache__"


def machine_folder_of_task(name: str) -> str:
    """Return `NAME`, the machine's directory, for a task directory `NAME/task-N`.  A name without a
    slash is returned unchanged.
    """
    return name.partition("/")[0]


def current_task_in(folder: str) -> str | None:
    """Return the subdirectory name of the task that is now using the reused machine in `folder`, or
    None if there is no such task.
    """
    tasks = (name for name in names_in(folder) if name.startswith(TASK_PREFIX))
    return next((name for name in tasks if os.path.islink(f"{folder}/{name}/work")), None)


def begin_task(folder: str) -> None:
    """Give a task the use of a reused machine: create the task's directory `folder`, and link it to
    the machine's working folder.  A second call does nothing.

    Raises OSError if another task is using the machine.
    """
    machine, name = os.path.split(folder)
    if (other := current_task_in(machine)) is not None:
        if other != name:
            raise OSError(
                f"the machine cannot be reused yet: another task has its files in {machine}"
            )
        return
    if not read_json_object(machine, SETUP_FILE):
        restore_links(machine)
        write_atomically(
            f"{machine}/{SETUP_FILE}", encode_json_line(_snapshot_after_setup(machine))
        )
    with suppress(FileExistsError):
        os.mkdir(folder, 0o700)
    _copy_upload_metadata(machine, folder)
    os.symlink("../work", f"{folder}/work")


def forget_setup_file_list(machine: str) -> None:
    """Delete the list of files that the last setup created.  Call this before the next setup."""
    with suppress(FileNotFoundError):
        os.unlink(f"{machine}/{SETUP_FILE}")


def reset_after_task(folder: str, take: Callable[[list[str]], None]) -> None:
    """Reset a machine's working folder to how the setup script left it, so that the next task can
    reuse the machine.  `folder` is the finished task's directory.

    This finds what the task added or changed, and passes the relative paths to `take`, which must
    move or delete them.  Any project code among them is uploaded again for the next task.

    Raises OSError, before removing anything, if a reset is impossible.  That happens, for example,
    if the task changed a file that the setup script created.
    """
    machine = os.path.dirname(folder)
    work, code = f"{machine}/work", _uploaded_code_entries(folder)
    if not (left_by_setup := read_json_object(machine, SETUP_FILE)):
        raise OSError(
            "cannot reset the machine: the list of files that `setup` created is missing or damaged"
        )
    listed, modes = left_by_setup["files"], left_by_setup["modes"]
    ctimes, programs = left_by_setup["ctimes"], left_by_setup["programs"]
    since = delivered_at(folder, CODE)
    layer = PackageBuildRecord(machine)
    seen: set[str] = set()
    task_files, relinked = [], []
    for path, info in _walk(work, code, seen.__contains__):
        ctime, links = ctimes.get(path) or _ctime_and_links(info)
        relinked += [path] * (links != info.st_nlink)
        is_rewritten = links == info.st_nlink and ctime != info.st_ctime_ns
        is_rewritten = is_rewritten and not _has_digest(f"{work}/{path}", programs.get(path))
        expected = (None if is_rewritten else listed.get(path), layer.files.get(path))
        is_prepared = stat_fingerprint(info) in expected
        if is_prepared or (path in code and _is_unchanged(code[path], info, work, since)):
            seen.add(path)
            if stat.S_ISDIR(info.st_mode) and modes.get(path, info.st_mode) != info.st_mode:
                os.chmod(f"{work}/{path}", stat.S_IMODE(modes[path]))
        elif listed.get(path):
            is_input = path in delivered_paths(machine, INPUTS)
            origin = "is part of `inputs`" if is_input else "`setup` created"
            raise OSError(f"cannot reset the machine: the task has changed {path}, which {origin}")
        else:
            task_files.append(path)
    removed = sorted(path for path, left in listed.items() if left and path not in seen)
    if files := [path for path in removed if listed[path] != FOLDER_SIGNATURE]:
        raise OSError(
            f"cannot reset the machine: the task has removed {files[0]}, which `setup` created"
        )
    if lacking := sorted(code.keys() - seen - listed.keys()):
        # The task has changed or removed code files, so the code must be uploaded again.  Fail if
        # `setup` has edited the code too, because the upload would undo those edits.
        if any(listed.get(path, FOLDER_SIGNATURE) != FOLDER_SIGNATURE for path in code):
            raise OSError(
                f"cannot reset the machine: the task has changed {lacking[0]}, and copying your "
                "code again would overwrite changes made by `setup`"
            )
        write_atomically(f"{folder}/{CODE}.name", b"")
    if _must_reinstall(layer, seen | listed.keys(), code if lacking else ()):
        layer.mark_outdated()
    # Also remove the `__pycache__` folders of the task's Python files.  Python would use that old
    # bytecode if a later task had a module with the same name, size and mtime.
    caches = {
        os.path.join(os.path.dirname(path), _BYTECODE)
        for path in task_files
        if path.endswith(".py")
    }
    task_files += (
        cache for cache in caches - seen - {*task_files} if os.path.lexists(f"{work}/{cache}")
    )
    take(task_files)
    for path in removed:
        os.makedirs(f"{work}/{path}", exist_ok=True)
    if relinked:
        # Removing the task's hard links has changed these ctimes again.  Record the new values, or
        # the next task would be blamed for them.
        remaining = seen.intersection(relinked)
        ctimes.update((path, _ctime_and_links(os.lstat(f"{work}/{path}"))) for path in remaining)
        write_atomically(f"{machine}/{SETUP_FILE}", encode_json_line(left_by_setup))
    _copy_upload_metadata(folder, machine)
    os.unlink(f"{folder}/work")


def _must_reinstall(
    layer: PackageBuildRecord, staying: Container[str], sent: Container[str]
) -> bool:
    """Return whether the user's own packages must be reinstalled, because a file that their build
    created is being removed (not in `staying`) or overwritten by an upload (in `sent`).
    """
    needed = (path for path in layer.files if _BYTECODE not in path)
    return any(path in sent or path not in staying for path in needed)


def _snapshot_after_setup(machine: str) -> dict[str, object]:
    """Take a snapshot of the working folder of `machine` after its setup script has run, so that
    the folder can be reset to it between tasks.

    The result has four dicts, all keyed by path:

    - "files": the mode, size and mtime of whatever the script created or changed.  An uploaded
      or built file that the script deleted has None.
    - "modes": the mode of each folder.
    - "ctimes": the ctime and link count of those files, to detect a write that keeps the size and
      mtime, as `cp -p` may.  The script's files have none if they are hard-linked or read-only,
      because uv and `git clone` change their ctimes by linking them.
    - "programs": the hash of each executable among these, since `chmod +x` changes the ctime too.
    """
    work, code = f"{machine}/work", _uploaded_code_entries(machine)
    built = PackageBuildRecord(machine).files
    listed: dict[str, list[int] | None] = dict.fromkeys((*code, *built))
    inputs, since = set(delivered_paths(machine, INPUTS)), delivered_at(machine, CODE)
    modes, ctimes, programs = {}, {}, {}
    bytes_left = _PROGRAM_BYTES_MAX
    for path, info in _walk(work, code, bool):
        listed[path] = stat_fingerprint(info)
        if stat.S_ISDIR(info.st_mode):
            modes[path] = info.st_mode
        elif (
            listed[path] == built.get(path)
            or (path in code and _is_unchanged(code[path], info, work, since))
            or (_BYTECODE in path and path not in code)
        ):
            del listed[path]
        elif stat.S_ISREG(info.st_mode) and info.st_size and (path in inputs or _is_unshared(info)):
            ctimes[path] = _ctime_and_links(info)
            if info.st_mode & stat.S_IXUSR and info.st_size <= bytes_left:
                bytes_left -= info.st_size
                with suppress(PermissionError):
                    programs[path] = _digest_of(f"{work}/{path}")
    return {"files": listed, "modes": modes, "ctimes": ctimes, "programs": programs}


def _is_unshared(info: os.stat_result) -> bool:
    """Return whether a file is writable and has no hard links."""
    return info.st_nlink == 1 and bool(info.st_mode & stat.S_IWUSR)


def _ctime_and_links(info: os.stat_result) -> tuple[int, int]:
    return info.st_ctime_ns, info.st_nlink


def _walk(
    work: str, code: dict[str, Entry], enters: Callable[[str], bool], above: str = ""
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and `lstat` result of each item under the folder `work`.

    A subfolder is entered only if `enters(path)` is true.

    `__pycache__` is skipped in subfolders outside the uploaded `code`.  Otherwise the cleanup
    between tasks, which uses this walk, would delete the bytecode of installed libraries.
    """
    for name in os.listdir(f"{work}/{above}"):
        if name == _BYTECODE and above and above[:-1] not in code:
            continue
        path = above + name
        info = os.lstat(f"{work}/{path}")
        yield path, info
        if stat.S_ISDIR(info.st_mode) and enters(path):
            yield from _walk(work, code, enters, f"{path}/")


def _is_unchanged(entry: Entry, info: os.stat_result, work: str, since: int) -> bool:
    """Return whether an uploaded file in the folder `work` is unchanged.  `entry` describes the
    file as it was uploaded at the time `since`, and `info` as it is now.
    """
    if stat.S_IFMT(entry.mode) != stat.S_IFMT(info.st_mode):
        return False
    if stat.S_ISLNK(entry.mode):
        return os.readlink(f"{work}/{entry.path}") == entry.link
    # Do not compare the size of a hard link, because the upload's file list gives it size 0.
    size = info.st_size if entry.link else entry.size
    if stat_fingerprint(info) not in (
        FOLDER_SIGNATURE,
        [entry.mode, size, size and entry.mtime_ns],
    ):
        return False
    # A new ctime may come from `cp -p`, but also from a harmless `chmod +x`, so read the file.
    return (
        not entry.key or info.st_ctime_ns <= since or _has_digest(f"{work}/{entry.path}", entry.key)
    )


def _has_digest(path: str, start: str | None) -> bool:
    """Return whether the file's SHA-256 begins with `start`, such as a code file's key."""
    return start is not None and _digest_of(path).startswith(start)


def _digest_of(path: str) -> str:
    from hashlib import sha256  # noqa: PLC0415 - seldom needed

    content = sha256()
    with open(path, "rb") as file:
        for piece in iter(lambda: file.read(PIECE_BYTES), b""):
            content.update(piece)
    return content.hexdigest()


def _uploaded_code_entries(folder: str) -> dict[str, Entry]:
    """Return the saved metadata of each uploaded code file by path, or {} if it is damaged."""
    with suppress(BadStream):
        return {
            entry.path: entry for entry in unpack_entries([read_file(f"{folder}/{CODE}.entries")])
        }
    return {}


def _copy_upload_metadata(source: str, target: str) -> None:
    """Copy the records of which code was uploaded from the directory `source` to `target`."""
    for name in _CODE_RECORDS:
        if os.path.exists(f"{source}/{name}"):
            write_atomically(f"{target}/{name}", read_file(f"{source}/{name}"))

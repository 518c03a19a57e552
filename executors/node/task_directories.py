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

from cluster_reconciler.executors.node.keeper.layer_record import OF_FOLDER, LayerRecord, signature
from cluster_reconciler.executors.node.keeper.logs import encoded, write_atomically
from cluster_reconciler.executors.node.keeper.presence import TASK_PREFIX as TASK_PREFIX  # noqa: PLC0414
from cluster_reconciler.executors.node.machine import names_in, read_file, read_record
from cluster_reconciler.executors.node.trees.delivery import CODE
from cluster_reconciler.executors.node.trees.listing import BadStream, unpacked

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Container, Iterator

    from cluster_reconciler.executors.node.trees.listing import Entry

SETUP_FILE = "setup.json"
_CODE_RECORDS = f"{CODE}.list", f"{CODE}.entries", f"{CODE}.name"
"""The metadata files that record which code was uploaded to the working folder.  On a reused
machine, each task inherits them from the previous task.
"""
_BYTECODE = "__pycache__"


def machine_of(name: str) -> str:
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


def begin_turn(folder: str) -> None:
    """Give a task the use of a reused machine: create the task's directory `folder`, and link it to
    the machine's working folder.  A second call does nothing.

    Raises OSError if another task is using the machine.
    """
    machine, name = os.path.split(folder)
    if (other := current_task_in(machine)) is not None:
        if other != name:
            raise OSError(f"another task has its files in {machine}")
        return
    if not read_record(machine, SETUP_FILE):
        write_atomically(f"{machine}/{SETUP_FILE}", encoded(_left_by_setup(machine)))
    with suppress(FileExistsError):
        os.mkdir(folder, 0o700)
    _copy_records(machine, folder)
    os.symlink("../work", f"{folder}/work")


def forget_setup(machine: str) -> None:
    """Delete the list of files that the last setup created.  Call this before the next setup."""
    with suppress(FileNotFoundError):
        os.unlink(f"{machine}/{SETUP_FILE}")


def end_turn(folder: str, take: Callable[[list[str]], None]) -> None:
    """Reset a machine's working folder to how the setup script left it, so that the next task can
    reuse the machine.  `folder` is the finished task's directory.

    This finds what the task added or changed, and passes the relative paths to `take`, which must
    move or delete them.  Any project code among them is uploaded again for the next task.

    Raises OSError, before removing anything, if a reset is impossible.  That happens, for example,
    if the task changed a file that the setup script created.
    """
    machine = os.path.dirname(folder)
    work, code = f"{machine}/work", _code_in(folder)
    if not (left_by_setup := read_record(machine, SETUP_FILE)):
        raise OSError("the list of the setup's files is lost")
    listed, modes = left_by_setup["files"], left_by_setup["modes"]
    layer = LayerRecord(machine)
    seen: set[str] = set()
    task_files = []
    for path, info in _walk(work, code, seen.__contains__):
        is_prepared = signature(info) in (listed.get(path), layer.files.get(path))
        if is_prepared or (path in code and _is_as(code[path], info, work)):
            seen.add(path)
            if stat.S_ISDIR(info.st_mode) and modes.get(path, info.st_mode) != info.st_mode:
                os.chmod(f"{work}/{path}", stat.S_IMODE(modes[path]))
        elif listed.get(path):
            raise OSError(f"the task has changed {path}, which is the setup's")
        else:
            task_files.append(path)
    removed = sorted(path for path, left in listed.items() if left and path not in seen)
    if files := [path for path in removed if listed[path] != OF_FOLDER]:
        raise OSError(f"the task has removed {files[0]}, which is the setup's")
    if lacking := sorted(code.keys() - seen - listed.keys()):
        # A delivery would undo what the setup has done to the code.
        if any(listed.get(path, OF_FOLDER) != OF_FOLDER for path in code):
            raise OSError(f"the task has changed {lacking[0]}, and the setup other files of `copy`")
        write_atomically(f"{folder}/{CODE}.name", b"")
    if _is_build_undone(layer, seen | listed.keys(), code if lacking else ()):
        layer.outdate()
    # Remove bytecode, which Python would reuse for a later module with the same size and mtime.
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
    _copy_records(folder, machine)
    os.unlink(f"{folder}/work")


def _is_build_undone(layer: LayerRecord, staying: Container[str], sent: Container[str]) -> bool:
    """Return whether a file that `install` has made is lost, or will be `sent` as it was before."""
    needed = (path for path in layer.files if _BYTECODE not in path)
    return any(path in sent or path not in staying for path in needed)


def _left_by_setup(machine: str) -> dict[str, object]:
    """Take a snapshot of the working folder of `machine` after its setup script has run, so that
    the folder can be reset to it between tasks.

    The result has two dicts, both keyed by path:

    - "files": the mode, size and mtime of whatever the script created or changed.  An uploaded
      or built file that the script deleted has None.
    - "modes": the mode of each folder.
    """
    work, code = f"{machine}/work", _code_in(machine)
    built = LayerRecord(machine).files
    listed: dict[str, list[int] | None] = dict.fromkeys((*code, *built))
    modes = {}
    for path, info in _walk(work, code, bool):
        listed[path] = signature(info)
        if stat.S_ISDIR(info.st_mode):
            modes[path] = info.st_mode
        elif (
            listed[path] == built.get(path)
            or (path in code and _is_as(code[path], info, work))
            or (_BYTECODE in path and path not in code)
        ):
            del listed[path]
    return {"files": listed, "modes": modes}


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


def _is_as(entry: Entry, info: os.stat_result, work: str) -> bool:
    """Return whether an uploaded file in the folder `work` is unchanged.  `entry` describes the
    file as it was uploaded, and `info` as it is now.
    """
    if stat.S_IFMT(entry.mode) != stat.S_IFMT(info.st_mode):
        return False
    if stat.S_ISLNK(entry.mode):
        return os.readlink(f"{work}/{entry.path}") == entry.link
    size = info.st_size if entry.link else entry.size  # A hard link is listed without its size.
    return signature(info) in (OF_FOLDER, [entry.mode, size, size and entry.mtime_ns])


def _code_in(folder: str) -> dict[str, Entry]:
    with suppress(BadStream):
        return {entry.path: entry for entry in unpacked([read_file(f"{folder}/{CODE}.entries")])}
    return {}


def _copy_records(source: str, target: str) -> None:
    for name in _CODE_RECORDS:
        if os.path.exists(f"{source}/{name}"):
            write_atomically(f"{target}/{name}", read_file(f"{source}/{name}"))

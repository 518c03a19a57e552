"""Frees an ended job's slot and GPUs before its outputs are downloaded, if that is safe."""

from __future__ import annotations

import os
import re
import stat
import time

from cluster_reconciler.executors.node.exec.records import has_exec_commands
from cluster_reconciler.executors.node.files import with_created_files
from cluster_reconciler.executors.node.globs import may_match_in
from cluster_reconciler.executors.node.gpus.ledger import GpuLedger
from cluster_reconciler.executors.node.machine import workdir_of
from cluster_reconciler.executors.node.stable_paths import find_work_folder
from cluster_reconciler.executors.node.trees.delivery import is_folder

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Sequence

    from cluster_reconciler.executors.node.directories import NodeDirectories
    from cluster_reconciler.executors.node.protocol import Release

CHECK_S = 2.0
"""The most seconds for checking a job's files, because its download waits meanwhile."""


def release_early(directories: NodeDirectories, name: str, paths: Sequence[str]) -> Release:
    """Let the next task have the slot and GPUs of the job `name`, whose outputs are `paths`.

    This blocks while it lists the job's files.  Raises OSError.
    """
    folder, deadline = directories.folder(name), time.monotonic() + CHECK_S
    if has_exec_commands(folder) or not directories.may_release_slot(name):
        return "later"
    work = find_work_folder(folder)
    if workdir_of(folder) or not is_folder(work):
        return "never"
    work = os.path.realpath(work)
    size, links = _size_and_links(work, deadline)
    globs = with_created_files(folder, work, paths)[0] if links else []
    is_safe = not _outputs_lead_outside(work, globs, links, deadline)
    if not (is_safe and time.monotonic() < deadline and directories.release_slot(name, size)):
        return "never"
    # An `exec` command that has begun meanwhile may use the GPUs.  A later one gets none.
    if has_exec_commands(folder):
        return "later"
    GpuLedger().release_gpus_of_folder(folder)
    return "done"


def _size_and_links(work: str, deadline: float) -> tuple[int, list[str]]:
    """Return the size of the files in `work`, and the relative paths of its symbolic links and of
    its files with several names.  The result is incomplete after `deadline`.
    """
    size, links, folders = 0, [], [work]
    while folders and time.monotonic() < deadline:
        for entry in os.scandir(folders.pop()):
            info = entry.stat(follow_symlinks=False)
            size += 512 * info.st_blocks
            if stat.S_ISDIR(info.st_mode):
                folders.append(entry.path)
            elif stat.S_ISLNK(info.st_mode) or info.st_nlink > 1:
                links.append(entry.path[len(work) + 1 :])
    return size, links


def _outputs_lead_outside(work: str, globs: list[str], links: list[str], deadline: float) -> bool:
    """Return whether one of `links` may connect the outputs `globs` with a file outside `work`.

    The next task could write that file, even if it does not exist yet.  The download would then
    deliver that task's result as this job's.
    """
    followed = set()
    while globs and time.monotonic() < deadline:
        glob = globs.pop()
        for link in (link for link in links if link not in followed and may_match_in(glob, link)):
            followed.add(link)
            if not os.path.islink(full := f"{work}/{link}"):
                return True
            step = os.path.normpath(os.path.join(os.path.dirname(full), os.readlink(full)))
            for target in {step, os.path.realpath(full)}:
                if not f"{target}/".startswith(f"{work}/"):
                    return True
                globs.append(re.sub(r"[*?[]", r"[\g<0>]", target[len(work) + 1 :]))
    return False

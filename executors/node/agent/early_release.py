"""Frees an ended job's slot and GPUs before its outputs are downloaded, if that is safe."""

from __future__ import annotations

import os

from cluster_reconciler.executors.node.exec.records import has_exec_commands
from cluster_reconciler.executors.node.files import folder_size, list_outputs_of_node
from cluster_reconciler.executors.node.gpus.ledger import GpuLedger
from cluster_reconciler.executors.node.stable_paths import find_work_folder
from cluster_reconciler.executors.node.trees.delivery import is_folder

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Sequence

    from cluster_reconciler.executors.node.directories import NodeDirectories
    from cluster_reconciler.executors.node.protocol import Release


def release_early(directories: NodeDirectories, name: str, paths: Sequence[str]) -> Release:
    """Let the next task have the slot and GPUs of the job `name`, whose outputs are `paths`.

    This may block, because it lists the job's files.  Raises OSError.
    """
    folder = directories.folder(name)
    # An `exec` command may be using the GPUs.
    if has_exec_commands(folder) or not directories.may_release_slot(name):
        return "later"
    work = find_work_folder(folder)
    if not (
        _owns_outputs(folder, work, paths) and directories.release_slot(name, folder_size(work))
    ):
        return "never"
    GpuLedger().release_gpus_of_folder(folder)
    return "done"


def _owns_outputs(folder: str, work: str, paths: Sequence[str]) -> bool:
    """Return whether the job's outputs can be reached only through its own working folder.

    The next task could overwrite a file in a `workdir`, or one that a link shares with a scratch
    folder, and the download would then deliver that task's result as this job's.
    """
    if not is_folder(work):
        return False
    top = os.path.join(os.path.realpath(work), "")
    files = (source.path for source in list_outputs_of_node(folder, work, paths).sources.values())
    return all(
        os.path.realpath(file).startswith(top) and os.stat(file).st_nlink == 1 for file in files
    )

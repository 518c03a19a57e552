"""Sends a running command's checkpoints.  `remote/agent/checkpoints.py` is the other end.

Checkpoints are sent like outputs, followed by a section that confirms them.  Each file is held open
from the time it is listed, so the command may rename or remove it.  Files that the receiver lacks
are first copied to unnamed temporary files, so the command may also overwrite them.  Those copies
vanish with this process.
"""

from __future__ import annotations

import os
import resource
import time
from contextlib import suppress

from cluster_reconciler.executors.node.agent.send import send_tree
from cluster_reconciler.executors.node.checkpoints import is_log, wait_until_written
from cluster_reconciler.executors.node.trees.listing import (
    FileSource,
    Tree,
    disk_bytes_needed,
    read_file_pieces,
)
from cluster_reconciler.executors.node.trees.stream import free_bytes, write_at

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Iterable

    from cluster_reconciler.executors.node.agent.bulk import BulkPeer
    from cluster_reconciler.executors.node.files import Outputs

WHOLE = b"whole"
RESERVED_DESCRIPTORS, DISK_CHECK_INTERVAL_S = 64, 0.5


def send_checkpoints(
    folder: str, work: str, request: dict[str, Any], runs: Callable[[], bool], peer: BulkPeer
) -> None:
    """Wait until the node's command has finished writing its checkpoint files, then send them to
    `peer`.

    `folder` is the node's directory and `work` is the command's working directory.  `runs()` says
    whether the command is still running.  If it has ended, the files may be incomplete, so this
    raises OSError.  A failed transfer raises OSError or BadStream.
    """

    def raise_if_command_ended() -> None:
        if not runs():
            raise OSError("cannot copy the checkpoints: the job's command has ended")

    scan = wait_until_written(
        work,
        request["paths"],
        request["patience"],
        request["quiet"],
        raise_if_command_ended,
        folder,
    )
    for path, why in scan.outputs.unreadable.items():
        raise OSError(f"{path[:200]!r} cannot be read: {why}")
    if scan.is_disk_full():
        raise OSError(
            f"the node's disk is full, so {scan.newest[:200]!r} may be truncated; free disk space "
            "there, for example by running `gc --disk`"
        )
    outputs = scan.outputs
    if empty := scan.empty_checkpoint_folder():
        others = (
            entry for entry in outputs.entries if not f"{entry.path}/".startswith(f"{empty}/")
        )
        outputs = outputs._replace(entries=list(others))
    open_files = _OpenCheckpoints(folder, outputs)
    about = {"mark": scan.mark, "ago": max(0.0, time.time() - scan.written)}
    send_tree(
        peer,
        request,
        about,
        outputs,
        scan.at,
        open_files.tree,
        prepare=open_files.make_temporary_copies,
        go_on=open_files.abort_if_disk_low,
    )
    raise_if_command_ended()
    peer.send_section([WHOLE])


class _OpenCheckpoints:
    """Holds checkpoint files open while they are being sent, so that the transfer survives if the
    running command renames or deletes them.

    If there are more files than this process may have open, the rest go without that protection.
    """

    def __init__(self, folder: str, outputs: Outputs) -> None:
        self._folder, self.tree = folder, Tree(outputs.entries, {})
        self._descriptors: dict[str, int] = {}
        self._check_at = 0.0
        open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
        open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_DESCRIPTORS
        for entry in (entry for entry in outputs.entries if entry.size):
            path, version = outputs.sources[entry.key]
            # Drop the ctime, the last item of `version`, from the check for changes during the
            # transfer.  A harmless rename or removal would change the ctime too.
            self.tree.sources[entry.key] = FileSource(
                path, () if is_log(entry.path) else version[:-1]
            )
            if len(self._descriptors) < open_files_max and os.path.exists("/proc/self/fd"):
                self._hold_open(entry.key, os.open(path, os.O_RDONLY), self.tree.sources[entry.key])

    def _hold_open(self, key: str, descriptor: int, source: FileSource) -> None:
        """Keep a checkpoint file's descriptor, and make the transfer read through it."""
        source.check_unchanged(descriptor)
        self._descriptors[key] = descriptor
        self.tree.sources[key] = FileSource(f"/proc/self/fd/{descriptor}", source.version)

    def abort_if_disk_low(self) -> None:
        """Raise OSError to abort the transfer if the command's next checkpoint may not fit on the
        disk.

        Checkpoints that the command has deleted occupy space as long as the transfer keeps them
        open.  The transfer is aborted if they occupy more space than is free.
        """
        if (now := time.monotonic()) < self._check_at:
            return
        stats = map(os.fstat, self._descriptors.values())
        deleted_bytes = sum(512 * info.st_blocks for info in stats if not info.st_nlink)
        if deleted_bytes and deleted_bytes > free_bytes(self._folder):
            raise OSError(
                "the node's disk has too little space to save a new checkpoint while the previous "
                "one is being downloaded; give the node a larger disk"
            )
        self._check_at = now + max(DISK_CHECK_INTERVAL_S, 10 * (time.monotonic() - now))

    def make_temporary_copies(self, indexes: Iterable[int]) -> None:
        """Make temporary copies of the checkpoint files with these indexes, so that the command may
        overwrite the originals during the transfer.

        Nothing is copied if that would leave too little disk space for two more checkpoints.
        """
        entries = [self.tree.entries[index] for index in indexes]
        for key in self._descriptors.keys() - {entry.key for entry in entries}:
            os.close(self._descriptors.pop(key))
        if free_bytes(self._folder) < 3 * disk_bytes_needed(entries):
            return
        for entry in (entry for entry in entries if entry.key in self._descriptors):
            path = os.path.join(self._folder, f"checkpoint.{os.getpid()}")
            copy = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
            os.unlink(path)
            try:
                for offset, piece in read_file_pieces(entry, self.tree.sources[entry.key]):
                    write_at(copy, offset, piece)
                os.ftruncate(copy, entry.size)
            except OSError:
                # The disk quota might be used up, so stop copying and send the remaining originals.
                # If the error came from a file that changed, the transfer reports that later.
                os.close(copy)
                return
            os.close(self._descriptors[entry.key])
            self._hold_open(entry.key, copy, FileSource(path))

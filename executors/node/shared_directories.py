"""The node directories of a scheduler's machines, on a disk that they share with the login host.

    STATE_DIR/machines/NAME/       the directory of one machine, on whichever host that runs
    STATE_DIR/machines/kept/NAME/  as in `directories.py`

Locks, sockets and pids say nothing about another host.  So no directory looks at its neighbours,
and what is read after a machine's end comes from files alone.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress

from cluster_reconciler.executors.node.directories import RECORD_FILE, NodeDirectories, state_folder
from cluster_reconciler.executors.node.files import has_new_outputs, list_outputs
from cluster_reconciler.executors.node.globs import path_parts
from cluster_reconciler.executors.node.keeper.life import (
    STATE_FILE,
    read_end_record,
    read_life_record,
    unread_output,
    without_software,
)
from cluster_reconciler.executors.node.keeper.logs import COUNTS_FILE, STREAMS
from cluster_reconciler.executors.node.keeper.recent_output import COST_A_LINE
from cluster_reconciler.executors.node.keeper.wall_time import (
    BEAT_FILE,
    BEAT_S,
    seconds_until_stop,
    touch_heartbeat,
)
from cluster_reconciler.executors.node.machine import (
    open_descriptor,
    read_file,
    refresh_nfs_cache,
    wait_until_visible,
    workdir_of,
)
from cluster_reconciler.executors.node.stable_paths import LINK
from cluster_reconciler.executors.node.task_directories import machine_folder_of_task

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Sequence

    from cluster_reconciler.executors.node.protocol import CommandEndReport, NodeDirectoryInfo

MACHINES = "machines"
SKEW_S = 2.0
"""A command that ends up to this many seconds before its wall time deadline still counts as stopped
by that deadline.

The nodes of a gang stop at slightly different times, and the first to stop may make the others
crash.
"""
LAST_LINES = 200
ANSWER_SIZE = 512 * 1024
NOTE = b"[keeper] "
"""The prefix of the log lines that come from the node's supervisor (keeper), not from its command.
The final one, about the command's end, is not included in the line count.
"""


class SharedDirectories(NodeDirectories):
    """Manages the node directories of a scheduler's machines, on a disk that many hosts share."""

    def __init__(self, state_dir: str | None) -> None:
        super().__init__(state_dir)
        self.root = os.path.realpath(os.path.join(state_folder(state_dir), MACHINES))
        self._beat_at = 0.0

    def adopt_login_host_root(self, root: str, names: Sequence[str]) -> None:
        """Switch to `root`, the folder in which the login host keeps the node directories.

        A Slurm job may have a different HOME or XDG_STATE_HOME than the login host.  The job keeps
        its own root if it cannot write to `root`.  It also does so if one of the directories
        `names` is already in use in its own root, as after a start by an earlier release.
        """
        if root == self.root:
            return
        for name in names:
            is_only_here = not os.path.isdir(os.path.join(root, name))
            if self.has_started_command(name) or (
                is_only_here and os.path.isdir(self.folder(name))
            ):
                return
        state = os.path.dirname(root)
        # Wait until this host sees both folders, since a network disk may have cached them as
        # missing.
        for folder in (state, root):
            above, name = os.path.split(folder)
            wait_until_visible(above, [name])
        if os.access(root, os.W_OK):
            self.root = os.path.realpath(root)
            self._default_folder = self._default_folder and state

    def _unresolved_root(self) -> str:
        """Return the path of the folder that holds the node directories, with symlinks unresolved
        so that their owners can be checked.
        """
        named = os.path.join(self._named_folder, MACHINES)
        return named if os.path.realpath(named) == self.root else self.root

    def claim(
        self,
        name: str,
        tags: dict[str, str],
        slots: int | None,  # noqa: ARG002
        takes: str | None = None,  # noqa: ARG002
    ) -> int:
        """Create and lock the node's directory, and return its slot number on the machine.  That is
        always 0, because a Slurm job or pod has only one node.
        """
        self.make_root(name)
        os.makedirs(self.folder(name), 0o700, exist_ok=True)
        if not self.read(name, RECORD_FILE):
            self.write(name, RECORD_FILE, {"tags": tags, "slot": 0, "counts": False})
        self.hold(name)
        touch_heartbeat(self.folder(name))
        return 0

    def listing(self) -> dict[str, NodeDirectoryInfo]:
        """Describe each node directory that this process has locked.  The others on the shared disk
        belong to other machines.
        """
        return {
            name: entry for name in self._held if (entry := self._directory_info(name)) is not None
        }

    def tick(self, now: float) -> float:
        """Touch the heartbeat file of each node directory that this process has locked, so that
        other hosts see it as in use even while its command restarts.

        Returns the seconds until the next heartbeat.
        """
        if now >= self._beat_at:
            self._beat_at = now + BEAT_S
            for name in self._held:
                touch_heartbeat(self.folder(name))
        return self._beat_at - now

    def _save_logs_if_failed(self, name: str) -> None:
        """Do nothing, so that a failed node's logs do not pile up on the shared disk.  The
        reconciler already has their last lines.
        """

    def _remove_expired(self) -> None:
        """Skip the cleanup of old node directories.  On a shared disk, only the scheduler knows
        whether they are still in use.
        """


def list_tags_and_idle_times(directories: NodeDirectories) -> dict[str, dict[str, Any]]:
    """Return each node directory's identifying labels ("tags"), and the seconds since it was last
    marked as in use ("idle").
    """
    names = os.listdir(directories.root) if os.path.isdir(directories.root) else []
    return {
        name: {"tags": tags, "idle": _seconds_since_heartbeat(directories.folder(name))}
        for name in names
        if (tags := directories.read(name, RECORD_FILE).get("tags"))
    }


def read_outcome(directories: NodeDirectories, name: str, outputs: Sequence[str]) -> dict[str, Any]:
    """Report how the latest command of the node `name` ended.  Only files are read, so this works
    on any host that mounts the shared disk.

    The result includes these flags:

    - `is_quiet`: the node's supervisor process is not active.
    - `is_expired`: the command was stopped because of the scheduler's time limit.
    - `has_progress`: the command has written some of the paths in `outputs`.

    `took` is the seconds from the start request to the end, including any build and `verify`.
    """
    folder = directories.folder(name)
    _refresh_nfs_caches(directories, name, outputs)
    record, left = read_life_record(folder), seconds_until_stop(folder)
    end = record["end"] if record else None
    return {
        "exists": os.path.isdir(folder),
        "end": read_end_record(folder),
        "is_quiet": directories.read(name, STATE_FILE).get("stage", "ended") == "ended",
        "idle": _seconds_since_heartbeat(folder),
        "is_expired": bool(end and left is not None and end["at"] >= time.time() + left - SKEW_S),
        "took": end["at"] - record["begun"] if record and end else 0.0,
        "has_progress": has_new_outputs(folder, directories.working_folder(name), outputs),
    }


def recorded_ends(
    directories: NodeDirectories, names: Sequence[str]
) -> dict[str, CommandEndReport]:
    """Return how each named node's latest command ended, by node name.  Nodes with no recorded end
    are omitted.
    """
    for name in ("", *names):
        refresh_nfs_cache(directories.folder(name))
    records = ((name, read_life_record(directories.folder(name))) for name in names)
    return {
        name: without_software(record["end"])
        for name, record in records
        if record and record["end"]
    }


def read_saved_output(directories: NodeDirectories, name: str, position: int) -> dict[str, Any]:
    """Return the node's saved output from line `position` on, as a list of `reports`.

    If the result has `next`, more output is available from that position.
    """
    folder = directories.folder(name)
    if not any(unread_output(folder)):
        return {"reports": _log_tail_messages(directories, name)}
    reports: list[dict[str, Any]] = []
    size = 0
    for report in unread_output(folder, position):
        if size > ANSWER_SIZE:
            return {"reports": reports, "next": report["position"]}
        reports.append(report)
        size += len(report["text"]) + COST_A_LINE
    return {"reports": reports}


def _log_tail_messages(directories: NodeDirectories, name: str) -> list[dict[str, Any]]:
    """Return the last lines of the node's stdout and stderr logs, as messages for the reconciler.

    This is the fallback for a supervisor that did not save its undelivered output, for example
    because it was killed.
    """
    folder, reports = directories.folder(name), []
    has_ended = directories.read(name, STATE_FILE).get("stage") == "ended"
    counts = dict(zip(STREAMS, map(int, read_file(os.path.join(folder, COUNTS_FILE)).split())))
    for stream in STREAMS:
        log = os.path.join(folder, f"{stream}.log")
        lines = (read_file(f"{log}.1") + read_file(log)).split(b"\n")[:-1]
        if has_ended and lines and lines[-1].startswith(NOTE):
            lines.pop()
        total, last = counts.get(stream, len(lines)), lines[-LAST_LINES:]
        notes = [at for at, line in enumerate(last, 1) if line.startswith(NOTE)]
        if last := last[max([0, len(last) - total, *notes]) :]:
            text = b"\n".join(line[:4096] for line in last).decode("utf-8", "replace")
            reports.append({"stream": stream, "number": total - len(last) + 1, "text": text})
    return reports


def _refresh_nfs_caches(directories: NodeDirectories, name: str, outputs: Sequence[str]) -> None:
    """Open the node's folders and outputs, so that NFS refreshes its cached names and sizes.

    NFS caches them for a minute.  With a stale size, only part of a checkpoint would be fetched.
    """
    folder = directories.folder(name)
    for above in ("..", "", machine_folder_of_task(name)):
        refresh_nfs_cache(directories.folder(above))
    wait_until_visible(folder)
    refresh_nfs_cache(directories.folder(f"{machine_folder_of_task(name)}/{LINK}"))
    refresh_nfs_cache(directories.working_folder(name))
    work = workdir_of(folder) or directories.working_folder(name)
    for path in outputs:
        reached = work
        for part in path_parts(path):
            wait_until_visible(reached, [part])
            reached = os.path.join(reached, part)
        refresh_nfs_cache(reached)
    with suppress(OSError):
        for entry in list_outputs(work, outputs).entries:
            refresh_nfs_cache(os.path.join(work, entry.path))


def _seconds_since_heartbeat(folder: str) -> float:
    """Return the seconds since the node directory `folder` was last marked as in use.

    This is the age of its heartbeat file, or else of the folder, or 0 if neither can be read.
    """
    for name in (BEAT_FILE, ""):
        # Opening the file makes NFS refresh its cached mtime.
        with suppress(OSError), open_descriptor(os.path.join(folder, name)) as file:
            return time.time() - os.fstat(file).st_mtime
    return 0.0

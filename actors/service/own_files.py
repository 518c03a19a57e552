"""Keeps what `Cluster.results` and `Cluster.logs` read: the nodes' output, and the last status.

A served cluster has a run's folder already.  Any other gets a folder that no subcommand sees.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.archiving import archive
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.resume.progress import ProgramShape
from cluster_reconciler.actors.resume.returning_rows import returning_to
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.log_writer import temporary_folder
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.messages import AttemptIdentity, ClusterShape
from cluster_reconciler.messages.start_mode import Mode


def output_event(of: AttemptIdentity, stream: str, number: int | None, line: str) -> ClusterEvent:
    """Return the event for a line of output that did not come through the cluster."""
    facts = datetime.now(UTC), EventKind.OUTPUT, of.node, of.attempt, line
    return ClusterEvent(*facts, stream=stream, line_number=number, line=line)


class PrivateFiles:
    """Provides the folder of an unserved cluster: beside its store, or else a temporary one."""

    def __init__(self, store: Path | None, temporary: Path | None = None) -> None:
        """Without a store, use the path `temporary`, or one that is deleted with this object."""
        self.store = store
        if store is None:
            self.folder = RunFolder(temporary or temporary_folder(self))
        else:
            self.folder = RunFolder(Path(f"{store}.logs", "runs", "run"))
            self.folder.state_file = store

    def create(self) -> None:
        """Create the folder if that is possible.  Those who write to it report a failure."""
        with suppress(OSError):
            self.folder.state_file.parent.mkdir(0o700, parents=True, exist_ok=True)
            self.folder.path.mkdir(0o700, parents=True, exist_ok=True)

    def renew(self) -> None:
        """Set the files of an earlier start aside, and begin with an empty folder."""
        with suppress(OSError):
            if os.listdir(self.folder.path):
                archive(self.folder)
        self.create()


class OwnRunFiles:
    """Follows a cluster to its end, so that its results and logs can be read at any time."""

    def __init__(
        self,
        cluster: RunningCluster,
        loaded: LoadedShape,
        folder: RunFolder,
        private: PrivateFiles | None = None,
    ) -> None:
        """Follow the cluster.  Pass `private` if `folder` comes from there, not from a service."""
        self.cluster = cluster
        self.loaded = loaded
        self.folder = folder
        self._private = private
        self.mode: Mode = Mode.PLAIN
        """The command-line option that the cluster's `resume` argument stands for."""
        cluster.internals.hooks.before_update.append(self.keep_earlier_results)
        cluster.internals.hooks.after_close.append(self.close)

    @property
    def has_ended(self) -> bool:
        """Return whether the cluster has closed, and its last lines are written."""
        return self.cluster.internals.has_ended

    def flush(self) -> None:
        """Write the lines that are still in memory, so that a reader finds them."""
        if not self.has_ended:
            self.cluster.internals.recorder.flush_logs()

    def keep_earlier_results(self, shape: ClusterShape) -> None:
        """Give a resumed cluster the recorded successes of the matrix rows that `shape` adds."""
        if self.mode.resumes and not self.cluster.is_draining:
            new = replace(self.loaded, shape=shape.canonical())
            mode = self.mode if self.mode is Mode.STALE else Mode.PLAIN  # Else as `apply` does.
            if returning := returning_to(self.cluster.shape, new, self.folder, mode):
                returning.hand_to(self.cluster)

    def readable(self) -> RunFolder:
        """Return the run's folder, which moves to the archive at the end."""
        folder = self.folder
        is_temporary = self._private and self._private.store is None
        if self.has_ended or is_temporary or os.path.exists(folder.path):
            return folder
        return next((past for past in ended_runs(folder) if id_of(past) == id_of(folder)), folder)

    def close(self) -> None:
        """Archive the private folder of a run that is over, and note where the logs are now.

        The next start reuses the folder's path.
        """
        store = self._private and self._private.store
        if store and self.cluster.is_draining and not self.cluster.possibly_left():
            # The next start may have taken the store, and with it this folder.
            with suppress(BlockingIOError), RunStore(store).lock():
                archive(self.folder)
        self.folder = self.readable()


def files_in_memory(
    cluster: RunningCluster, shape: ClusterShape, project: str, logs: Path
) -> OwnRunFiles:
    """Return the files of a cluster that has no store and no name, even after it has closed."""
    loaded = ProgramShape(
        (), name="", file="", shape=shape, run_id_line=None, is_short=False, project=project
    )
    private = PrivateFiles(None, logs)
    return OwnRunFiles(cluster, loaded, private.folder, private)

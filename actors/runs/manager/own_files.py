"""Keeps what `Cluster.results` and `Cluster.logs` read: the nodes' output, and the last status.

A served cluster has a run's folder already.  Any other gets a folder that no subcommand sees.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.archiving import archive_run_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume.progress import ProgramShape
from cluster_reconciler.actors.runs.resume.returning_rows import find_reusable_row_results
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.log_writer import temporary_log_folder
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.messages import AttemptIdentity, ClusterShape
from cluster_reconciler.messages.start_mode import Mode


def output_event(of: AttemptIdentity, stream: str, number: int | None, line: str) -> ClusterEvent:
    """Build an OUTPUT event for a line that is added directly to a node's log, such as a line
    recovered from its machine.
    """
    facts = datetime.now(UTC), EventKind.OUTPUT, of.node, of.attempt, line
    return ClusterEvent(*facts, stream=stream, line_number=number, line=line)


class PrivateLogFolder:
    """Provides the log folder of a cluster that subcommands cannot see.  The folder is beside the
    state file, or temporary.
    """

    def __init__(self, store: Path | None, temporary: Path | None = None) -> None:
        """Without a store, use the path `temporary`, or one that is deleted with this object."""
        self.store = store
        if store is None:
            self.folder = RunFolder(temporary or temporary_log_folder(self))
        else:
            self.folder = RunFolder(Path(f"{store}.logs", "runs", "run"))
            self.folder.state_file = store

    def create_folder(self) -> None:
        """Try to create the log folder.  Errors are ignored here, because a later write to the
        folder reports them.
        """
        with suppress(OSError):
            self.folder.state_file.parent.mkdir(0o700, parents=True, exist_ok=True)
            self.folder.path.mkdir(0o700, parents=True, exist_ok=True)

    def archive_and_recreate(self) -> None:
        """Archive any logs of an earlier run, and create an empty log folder."""
        with suppress(OSError):
            if os.listdir(self.folder.path):
                archive_run_folder(self.folder)
        self.create_folder()


class OwnRunFiles:
    """Gives access to the results and logs of a cluster in this process, even after `close`."""

    def __init__(
        self,
        cluster: RunningCluster,
        loaded: LoadedShape,
        folder: RunFolder,
        private: PrivateLogFolder | None = None,
    ) -> None:
        """Follow the cluster.  Pass `private` if `folder` comes from there, not from a service."""
        self.cluster = cluster
        self.loaded = loaded
        self.folder = folder
        self._private = private
        self.mode: Mode = Mode.PLAIN
        """The command-line option that the cluster's `resume` argument stands for."""
        cluster.internals.hooks.before_update.append(self.reuse_results_of_added_rows)
        cluster.internals.hooks.after_close.append(self.close)

    @property
    def has_ended(self) -> bool:
        """Return whether the cluster has closed, and all node output is in the log files."""
        return self.cluster.internals.has_ended

    def flush(self) -> None:
        """Write the nodes' buffered output to the log files, so that readers see it."""
        if not self.has_ended:
            self.cluster.internals.recorder.flush_logs()

    def reuse_results_of_added_rows(self, shape: ClusterShape) -> None:
        """If the run was resumed, reuse the recorded successes of the matrix rows that `shape`
        adds, so that those rows do not run again.
        """
        if self.mode.resumes and not self.cluster.is_draining:
            new = replace(self.loaded, shape=shape.canonical())
            # With `--stale`, reuse only results that are up to date.  Otherwise use `Mode.PLAIN`,
            # which is like `--resume`, but reruns a row whose command was edited.
            mode = self.mode if self.mode is Mode.STALE else Mode.PLAIN
            if returning := find_reusable_row_results(self.cluster.shape, new, self.folder, mode):
                returning.send_to_cluster(self.cluster)

    def current_folder(self) -> RunFolder:
        """Return the run's folder, which moves to the archive at the end."""
        folder = self.folder
        is_temporary = self._private and self._private.store is None
        if self.has_ended or is_temporary or os.path.exists(folder.path):
            return folder
        return next(
            (
                past
                for past in ended_runs(folder)
                if run_id_from_folder(past) == run_id_from_folder(folder)
            ),
            folder,
        )

    def close(self) -> None:
        """Note where the logs are now, after archiving them if the run is over.

        Only a folder that subcommands cannot see (`PrivateLogFolder`) is archived here.  The next
        start reuses that folder's path.
        """
        store = self._private and self._private.store
        if store and self.cluster.is_draining and not self.cluster.possibly_left():
            # Archive the folder only if the state file can be locked.  If the lock is taken, a new
            # run might already be using the folder.
            with suppress(BlockingIOError), RunStore(store).lock():
                archive_run_folder(self.folder)
        self.folder = self.current_folder()


def files_of_unsaved_run(
    cluster: RunningCluster, shape: ClusterShape, project: str, logs: Path
) -> OwnRunFiles:
    """Return access to the results and logs of a cluster that has no state file and no name.

    The logs are in the folder `logs`.  The result remains usable after the cluster has closed.
    """
    loaded = ProgramShape(
        (), name="", file="", shape=shape, run_id_line=None, is_short=False, project=project
    )
    private = PrivateLogFolder(None, logs)
    return OwnRunFiles(cluster, loaded, private.folder, private)

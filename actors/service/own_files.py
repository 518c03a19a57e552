"""Keeps what `Cluster.results` and `Cluster.logs` read: the nodes' output, and the last status.

A served cluster has a run's folder already.  Any other gets a folder that no subcommand sees.
"""

import os
import shutil
import tempfile
import threading
import weakref
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunEvent
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.archiving import archive
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.journal import Journal
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.resume.returning_rows import returning_to
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.subscriptions import Reader
from cluster_reconciler.actors.service.scalars import ScalarsFollower
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.executors.log import logger
from cluster_reconciler.messages import AttemptIdentity, ClusterShape
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.start_mode import Mode

FLUSH_S = 0.2
LEAVE_S, END_S = 0.3, 20.0
"""How long closing waits for the last lines to be written, without and with a drain."""


def output_event(of: AttemptIdentity, stream: str, number: int | None, line: str) -> ClusterEvent:
    """Return the event for a line of output that did not come through the cluster."""
    facts = datetime.now(UTC), EventKind.OUTPUT, of.node, of.attempt, line
    return ClusterEvent(*facts, stream=stream, line_number=number, line=line)


class PrivateFolder(RunFolder):
    """The folder of an unserved cluster: beside its store, or else deleted with this object."""

    def __init__(self, store: Path | None) -> None:
        self.is_temporary = store is None
        if store is not None:
            super().__init__(Path(f"{store}.logs", "runs", "run"))
            self.state_file = store
            return
        root = os.devnull
        with suppress(OSError):  # Without a temporary directory, only the logs are missing.
            root = tempfile.gettempdir()
        super().__init__(Path(root, f"cluster-reconciler-logs-{os.urandom(12).hex()}"))
        weakref.finalize(self, _remove, self.path, os.getpid())

    def create(self) -> None:
        """Create the folder if that is possible.  Those who write to it report a failure."""
        with suppress(OSError):
            if not self.is_temporary:
                self.state_file.parent.mkdir(0o700, parents=True, exist_ok=True)
            self.path.mkdir(0o700, parents=True, exist_ok=True)

    def renew(self) -> None:
        """Set the files of an earlier start aside, and begin with an empty folder."""
        with suppress(OSError):
            if os.listdir(self.path):
                archive(self)
        self.create()


def _remove(path: Path, owner: int) -> None:
    if os.getpid() == owner:  # A forked child inherits the finalizer.
        shutil.rmtree(path, ignore_errors=True)


class OwnFiles:
    """Follows a cluster to its end, so that its results and logs can be read at any time."""

    def __init__(self, cluster: RunningCluster, loaded: LoadedShape, folder: RunFolder) -> None:
        self.cluster, self.loaded, self.folder = cluster, loaded, folder
        self.has_ended = False
        self.mode: Mode = Mode.PLAIN
        """The command-line option that the cluster's `resume` argument stands for."""
        self._writer = _LogWriter(cluster, folder) if isinstance(folder, PrivateFolder) else None
        cluster.internals.hooks.before_update.append(self.keep_earlier_results)
        cluster.internals.hooks.after_close.append(self.close)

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
        is_temporary = isinstance(folder, PrivateFolder) and folder.is_temporary
        if self.has_ended or is_temporary or os.path.exists(folder.path):
            return folder
        return next((past for past in ended_runs(folder) if id_of(past) == id_of(folder)), folder)

    def close(self) -> None:
        """Write the last lines, and note where the logs are now: the next start reuses the path."""
        if self._writer is not None:
            self._writer.close()
        self.folder, self.has_ended = self.readable(), True


class _LogWriter:
    """Writes the output of an unserved cluster.  It costs nothing until a node prints a line."""

    def __init__(self, cluster: RunningCluster, folder: PrivateFolder) -> None:
        self._cluster, self._folder, self._internals = cluster, folder, cluster.internals
        self._journal = Journal(folder.path, self._catch_up, self._is_job)
        self._events: Reader | None = None
        self._attempts: dict[str | None, int | None] = {}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="journal", daemon=True)
        self._internals.recorder.flush_logs = self._flush
        self._internals.subscriptions.tap_output(self._add)

    def _add(self, event: ClusterEvent) -> None:
        self._journal.add_output(event)
        if self._thread.ident is None:
            with suppress(RuntimeError):  # The next line tries again.
                self._thread.start()

    def _flush(self) -> None:
        if self._thread.ident is not None:
            self._journal.flush()

    def _is_job(self, node: str) -> bool:
        groups = (self._internals.before_drain or self._internals.assembly.driver).desired.lives
        group = groups.get(group_of(node))
        return bool(group and group.boot.lifecycle and group.boot.lifecycle.is_job)

    def _catch_up(self) -> None:
        """Give the journal the events that divide a node's log into its starts."""
        if self._events is None:
            self._folder.create()
            self._events = self._internals.subscriptions.reader(past=True)
        for event in self._events.take_all():
            kind, node, attempt = event.kind, event.node, event.attempt
            if kind in {EventKind.INSERTED, EventKind.RESTARTED}:
                is_same = kind is EventKind.RESTARTED and self._attempts.get(node) == attempt
                self._journal.add(RunEvent(event.at, kind, node, attempt, "", same_machine=is_same))
            if kind is EventKind.REAPED:
                self._attempts.pop(node, None)
            elif kind not in {EventKind.OUTPUT, EventKind.REFUSED, EventKind.RESULT}:
                self._attempts[node] = attempt

    def _run(self) -> None:
        recorder, fault, generation = self._internals.recorder, None, self._internals.generation
        scalars = ScalarsFollower(self._folder.path, recorder, self._flush)
        for tick in count(1):
            is_last = self._closed.wait(FLUSH_S)
            self._flush()
            if self._journal.fault and not fault:
                fault = self._journal.fault
                logger.warning("{}", fault)
            if is_last:
                break
            if tick % 5 == 0:
                scalars.settle()
            if generation != self._internals.generation:
                generation, nodes = self._internals.generation, self._internals.state().nodes
                if not self._cluster.is_draining:
                    self._journal.prune(nodes)
        scalars.settle(is_last=True)
        try:
            recorder.keep_logs()
        except OSError as error:
            logger.warning("the logs are not kept with the results: {}", error)

    def close(self) -> None:
        """Write the last lines, and archive the folder if the run is over."""
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join(END_S if self._cluster.is_draining else LEAVE_S)
        is_stored = not self._folder.is_temporary
        if is_stored and self._cluster.is_draining and not self._cluster.possibly_left():
            # The next start may have taken the store, and with it this folder.
            with suppress(BlockingIOError), RunStore(self._folder.state_file).lock():
                archive(self._folder)

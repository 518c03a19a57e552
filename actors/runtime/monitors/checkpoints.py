"""Copies the `checkpoints` of running commands, and reports each copy to the driver.

A copy is not modelled as an operation, because a node can have only one pending operation and a
copy may take minutes.  Copying depends only on the state, so it continues after a takeover or a
change of the shape.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.provenance import Provenance
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.life import RUNNING
from cluster_reconciler.decider.state import life_of, lifecycle_of, local_checkpoint_folder
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.checkpoints import CopiesCheckpoints, CopyOrder
from cluster_reconciler.executors.node.checkpoints import QUIET_S
from cluster_reconciler.executors.operations.checked_provider import user_facing_error_text
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.support.background import CHECK_MACHINE, BackgroundRunner
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeId, NodeObservation
from cluster_reconciler.messages.ids import attempt_identity
from cluster_reconciler.messages.lifecycle import CHECKPOINT_EVERY

PROBE_S_MIN, PATIENCE_S_MAX = 0.2, 60.0
WARN_PERIODS, WARN_S_MAX = 3, 600.0
"""How long the copying of checkpoints may keep failing before the user is warned: as a multiple of
the copy interval, and in seconds.  The shorter limit applies.
"""
_Start = tuple[AttemptIdentity, int]


class CheckpointDownloader:
    """Periodically downloads the checkpoint files of running commands, with one thread for each."""

    def __init__(
        self,
        providers: Sequence[Provider],
        view: DriverView,
        provenance: Provenance,
        observed: Callable[[AttemptIdentity, NodeObservation], None],
        background: BackgroundRunner,
    ) -> None:
        self._providers: Mapping[str, CopiesCheckpoints] = capabilities_by_kind(
            providers, lambda c: c.copies
        )
        self.view, self.provenance = view, provenance
        self.observed, self.background = observed, background
        self._running: dict[LogicalNodeId, _CheckpointFollower] = {}
        self._is_closed = False
        self.are_wanted: Callable[[], bool] = lambda: True
        """Returns whether checkpoints should be copied at present.  Any thread may call it."""

    def update_downloads(self, touched: Iterable[LogicalNodeId]) -> None:
        """Start fetching checkpoints from nodes whose command has started, and stop for those whose
        command has ended.

        `touched` names the nodes whose state has changed.  Call this in the driver's thread, so
        that a checkpoint fetch is cancelled before the node's final outputs are fetched.
        """
        for name in touched if self._providers else ():
            node = self.view.node(name)
            start = self._life_to_download_from(node) if node else None
            if name in self._running and self._running[name].start != start:
                self._running.pop(name).cancel()
            if node and start and name not in self._running and not self._is_closed:
                provider = self._providers[node.record.desired.provider]
                self._running[name] = _CheckpointFollower(self, provider, node, start)
                self._running[name].loop.start(PROBE_S_MIN)

    def close(self) -> None:
        """Cancel all checkpoint downloads.  The next reconciler resumes any that are incomplete."""
        self._is_closed = True
        for follower in [*self._running.values()]:
            follower.cancel()

    def _life_to_download_from(self, node: ManagedNode) -> _Start | None:
        """Return the attempt and life of the node's running command, or None if there are no
        checkpoints to download from it.
        """
        record = node.record
        life = life_of(node)
        if not lifecycle_of(node).checkpoints or life.phase is not RUNNING:
            return None
        identity = attempt_identity(record.run_id, record.logical_node_id, node.attempt)
        return (identity, life.number) if record.desired.provider in self._providers else None


class _CheckpointFollower:
    """Downloads the new checkpoints of one execution of a node's command."""

    def __init__(
        self,
        run: CheckpointDownloader,
        provider: CopiesCheckpoints,
        node: ManagedNode,
        start: _Start,
    ) -> None:
        self._run, self._provider, self._node, self.start = run, provider, node, start
        self._last = life_of(node).saved_to
        self._written_at = self._failed_at = -math.inf
        self._pause, self._failures, self._failing_since = PROBE_S_MIN, 0, math.inf
        self._cancelled = threading.Event()
        self._warning = threading.Lock()
        """The lock that keeps a failure from setting its warning after `cancel`."""
        name = node.record.logical_node_id
        self.loop = run.background.repeat(
            f"the download of {name}'s checkpoints",
            self.download_if_due,
            thread=f"checkpoints-{name}",
            advice=CHECK_MACHINE,
            after=None,
        )

    def cancel(self) -> None:
        """Interrupt the current download, and begin no other."""
        self._cancelled.set()
        self.loop.stop()
        self._warn(None)

    def download_if_due(self) -> float:
        """Download the checkpoints if they are new and due.  Return the seconds to wait then.

        A download that fails is retried, with a warning if it keeps failing.
        """
        run, (identity, life) = self._run, self.start
        if not run.are_wanted():
            return QUIET_S
        node = self._node = run.view.node(identity.node) or self._node
        lifecycle, now = lifecycle_of(node), time.monotonic()
        every = (lifecycle.checkpoint_every or CHECKPOINT_EVERY).total_seconds()
        tolerated_s = min(WARN_PERIODS * every, WARN_S_MAX)
        # Forget the previous checkpoint's folder if it is gone, since the user may delete it.
        last = self._last = self._last if os.path.isdir(self._last) else ""
        order = CopyOrder(
            life,
            lifecycle.checkpoints,
            local_checkpoint_folder(node),
            last,
            min(WARN_PERIODS * every, PATIENCE_S_MAX),
            self._cancelled,
            partial(run.provenance.prune_checkpoints, node, last),
            # Allow for the silent phases of a download, such as comparing large files.
            progressed=partial(self.loop.renew, extra_s=tolerated_s),
        )
        try:
            has_news = self._provider.has_new_checkpoints(identity, order)
            # Pause at least as long as the check took, since listing a large folder is slow.
            self._pause = max(PROBE_S_MIN, min(every / 4, QUIET_S), time.monotonic() - now)
            backoff = min(every, self._pause * 2 ** min(self._failures, 20))
            if not has_news or now < max(self._written_at + every, self._failed_at + backoff):
                return self._pause
            origins.STAMP.set(run.provenance.origin_stamp_for(node))
            order.progressed()
            saved = self._provider.copy_checkpoints(identity, order)
        except Exception as error:  # noqa: BLE001 - the next copy may succeed
            run.provenance.drop_checkpoints_if_disk_full(node, error, last)
            self._failed_at, self._failures = time.monotonic(), self._failures + 1
            self._pause = max(self._pause, min(every, QUIET_S))
            self._failing_since = min(self._failing_since, now)
            if self._failed_at - self._failing_since >= tolerated_s:
                why = one_line(user_facing_error_text(error))
                self._warn(f"{identity.node}: cannot download the job's checkpoints: {why}")
        else:
            self._last, self._failures, self._failing_since = saved.folder, 0, math.inf
            # Schedule the next download from the time when the job wrote this checkpoint.
            # Counting from now could let the local copy age for twice `checkpoint_every`.
            self._written_at = time.monotonic() - saved.ago.total_seconds()
            run.observed(identity, saved)
            self._warn(None)
        return self._pause

    def _warn(self, text: str | None) -> None:
        identity, life = self.start
        with self._warning:
            shown = None if self._cancelled.is_set() else text
            self._run.background.warn(f"checkpoints of {identity}/{life}", shown)

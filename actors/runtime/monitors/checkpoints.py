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
        warn: Callable[[str, str | None], None],
    ) -> None:
        self._providers: Mapping[str, CopiesCheckpoints] = capabilities_by_kind(
            providers, lambda c: c.copies
        )
        self._view, self._provenance = view, provenance
        self._observed, self._warn = observed, warn
        self._running: dict[LogicalNodeId, tuple[_Start, threading.Event]] = {}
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
            node = self._view.node(name)
            start = self._life_to_download_from(node) if node else None
            if name in self._running and self._running[name][0] != start:
                self._running.pop(name)[1].set()
            if node and start and name not in self._running and not self._is_closed:
                cancelled = threading.Event()
                self._running[name] = start, cancelled
                work = partial(self._download_periodically, node, start, cancelled)
                threading.Thread(target=work, name=f"checkpoints-{name}", daemon=True).start()

    def close(self) -> None:
        """Cancel all checkpoint downloads.  The next reconciler resumes any that are incomplete."""
        self._is_closed = True
        for _, cancelled in [*self._running.values()]:
            cancelled.set()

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

    def _download_periodically(
        self, node: ManagedNode, start: _Start, cancelled: threading.Event
    ) -> None:
        """Periodically fetch the new checkpoints that a node's command writes, until `cancelled` is
        set.

        `start` identifies which execution of the command to follow.  Failed fetches are retried,
        with a warning if they keep failing.
        """
        identity, life = start
        provider = self._providers[node.record.desired.provider]
        last = life_of(node).saved_to
        topic = f"checkpoints of {identity}/{life}"
        written_at = failed_at = -math.inf
        pause, failures, failing_since = PROBE_S_MIN, 0, math.inf
        while not cancelled.wait(pause):
            if not self.are_wanted():
                pause = QUIET_S
                continue
            node = self._view.node(identity.node) or node
            lifecycle, now = lifecycle_of(node), time.monotonic()
            every = (lifecycle.checkpoint_every or CHECKPOINT_EVERY).total_seconds()
            patience = min(WARN_PERIODS * every, PATIENCE_S_MAX)
            # Forget the previous checkpoint's folder if it is gone, since the user may delete it.
            last = last if os.path.isdir(last) else ""
            prune = partial(self._provenance.prune_checkpoints, node, last)
            home = local_checkpoint_folder(node)
            order = CopyOrder(life, lifecycle.checkpoints, home, last, patience, cancelled, prune)
            try:
                has_news = provider.has_new_checkpoints(identity, order)
                # Pause at least as long as the check took, since listing a large folder is slow.
                pause = max(PROBE_S_MIN, min(every / 4, QUIET_S), time.monotonic() - now)
                backoff = min(every, pause * 2 ** min(failures, 20))
                if not has_news or now < max(written_at + every, failed_at + backoff):
                    continue
                origins.STAMP.set(self._provenance.origin_stamp_for(node))
                saved = provider.copy_checkpoints(identity, order)
            except Exception as error:  # noqa: BLE001 - the next copy may succeed
                self._provenance.drop_checkpoints_if_disk_full(node, error, last)
                failed_at, failures = time.monotonic(), failures + 1
                pause = max(pause, min(every, QUIET_S))
                failing_since = min(failing_since, now)
                is_long = failed_at - failing_since >= min(WARN_PERIODS * every, WARN_S_MAX)
                if is_long and not cancelled.is_set():
                    why = one_line(user_facing_error_text(error))
                    self._warn(
                        topic, f"{identity.node}: cannot download the job's checkpoints: {why}"
                    )
            else:
                last, failures, failing_since = saved.folder, 0, math.inf
                # Schedule the next download from the time when the job wrote this checkpoint.
                # Counting from now could let the local copy age for twice `checkpoint_every`.
                written_at = time.monotonic() - saved.ago.total_seconds()
                self._observed(identity, saved)
                self._warn(topic, None)
        self._warn(topic, None)

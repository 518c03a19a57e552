"""Keeps a cluster from repeating a provider call that a closed cluster is still making.

Closing cannot stop a call.  So for each call that outlasts the close and may acquire something,
the process keeps a file `STORE.calls/ATTEMPT.RANDOM` locked until the call returns.  The lock also
ends with the process, so a takeover after a kill or an exit waits for nothing.  The file of a
create describes its machine, because the state file may drop that attempt before the call returns.

The files are made before the store is unlocked, so the next cluster needs to list them only once.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import msgspec

from cluster_reconciler.actors.runtime.errors import LeftLease, StartFailed, StrayLease
from cluster_reconciler.actors.runtime.monitors.notices import ProviderNotices
from cluster_reconciler.actors.runtime.takeover.leases import ResumedRun, start_call_in_thread
from cluster_reconciler.actors.store.file_lock import locked_file
from cluster_reconciler.executors.node.machine import is_locked
from cluster_reconciler.executors.operations.checked_provider import CallFailed
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import AttemptIdentity, EffectError, ProviderKind, WaitKind

CALL = "a provider call of the cluster that was closed before this one"


class RunningCalls:
    """Tracks this cluster's acquiring calls, and those of closed clusters.  It is thread-safe."""

    def __init__(self, resumed: ResumedRun, notices: ProviderNotices) -> None:
        """Find the calls of closed clusters.  The store must be locked."""
        self._folder, self._notices = Path(f"{resumed.store.path}.calls"), notices
        self._lock = threading.Lock()
        self._own: dict[ExitStack, tuple[AttemptIdentity, ProviderKind | None]] = {}
        self._is_closed = False
        self._markers = self._sweep_markers()
        self._awaited = {a.identity for a in resumed.first.attempts if self._markers_of(a.identity)}
        self._since = time.monotonic()
        self._may_appear: list[LeftLease] = []

    def must_wait(self, identity: AttemptIdentity, limit: timedelta) -> bool:
        """Return whether the attempt still waits for a closed cluster's call, and show that."""
        if identity not in self._awaited:
            return False
        left_s = limit.total_seconds() - (time.monotonic() - self._since)
        is_running = self._is_running(identity)
        if is_running and left_s > 0:
            self._notices.waits(identity, Wait(CALL, left_s, kind=WaitKind.EARLIER_CALL))
            return True
        self._awaited.discard(identity)
        self._notices.waits(identity, None)
        if is_running:
            logger.warning(
                "{}: {} has not returned within operation_timeout, and is awaited no longer; end "
                "the program that makes the call, and check the provider for a second machine",
                identity,
                CALL,
            )
        return False

    def note_running_creates(self) -> None:
        """Note which machines a closed cluster is still creating.

        Call this before a drain's last listing, which would miss a machine that appears after it.
        """
        machines = {}
        for marker in filter(_is_held, self._markers):
            # The file of another call than a create is empty, and that of an ended call is gone.
            with suppress(OSError, msgspec.DecodeError):
                machine = msgspec.json.decode(marker.read_bytes(), type=StrayLease)
                machines[machine.identity] = machine
        self._may_appear = [*machines.values()]

    def with_noted_creates(self, left: tuple[LeftLease, ...]) -> tuple[LeftLease, ...]:
        """Return `left` together with the machines that `note_running_creates` has found."""
        known = {lease.identity for lease in left}
        return (*left, *(lease for lease in self._may_appear if lease.identity not in known))

    @contextmanager
    def track(self, identity: AttemptIdentity, creates_at: ProviderKind | None) -> Iterator[None]:
        """Surround a call that may acquire something.  Raises CallFailed after `hand_over`.

        `creates_at` is the provider if the call creates a machine, and otherwise None.
        """
        cleanup = ExitStack()
        with self._lock:
            if self._is_closed:
                raise CallFailed(EffectError("the cluster is closed", not_run=True))
            self._own[cleanup] = identity, creates_at
        try:
            yield
        finally:
            with self._lock, suppress(OSError), cleanup:
                del self._own[cleanup]

    def hand_over(self, timeout: timedelta) -> None:
        """Mark the calls that still run.  Call this before the store is unlocked."""
        with self._lock:
            self._is_closed = True
            if not (self._own or self._markers):
                return
        try:
            start_call_in_thread(timeout, "the close", f"write {self._folder}", self._mark_calls)()
        except StartFailed as failed:
            logger.warning("the next cluster may repeat an unfinished provider call: {}", failed)

    def _mark_calls(self) -> None:
        self._sweep_markers()
        machines = {}
        with self._lock:
            for cleanup, (identity, creates_at) in self._own.items():
                self._folder.mkdir(0o700, exist_ok=True)
                marker = self._folder / f"{identity.attempt}.{os.urandom(6).hex()}"
                cleanup.callback(marker.unlink)
                cleanup.enter_context(locked_file(marker))
                if creates_at is not None:
                    machines[marker] = _possible_machine(identity, creates_at)
            # Write last, so that all calls have their locks even if the disk is full.
            for marker, machine in machines.items():
                marker.write_bytes(msgspec.json.encode(machine))

    def _sweep_markers(self) -> list[Path]:
        """Delete the markers of ended processes, and their folder if empty.  Return the others."""
        running = []
        with suppress(OSError):
            for marker in self._folder.glob("[0-9]*.*"):
                if _is_held(marker):
                    running.append(marker)
                else:
                    with suppress(OSError):
                        marker.unlink()
            self._folder.rmdir()
        return running

    def _markers_of(self, identity: AttemptIdentity) -> list[Path]:
        return [marker for marker in self._markers if marker.stem == str(identity.attempt)]

    def _is_running(self, identity: AttemptIdentity) -> bool:
        return any(map(_is_held, self._markers_of(identity)))


def _is_held(marker: Path) -> bool:
    """Return whether the marker's call is still running."""
    return is_locked(str(marker))


def _possible_machine(identity: AttemptIdentity, provider: ProviderKind) -> StrayLease:
    """Describe the machine of a running create, for the cluster that follows this one."""
    node, attempt, detail = identity.node, identity.attempt, f"{CALL} has not returned"
    return StrayLease(node, attempt, provider, None, str(identity), certain=False, detail=detail)

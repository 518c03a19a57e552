"""Keeps the state file up to date, on a background thread.

An executor waits until its attempt has been written to the file, and one write releases all waiting
executors.  While the disk is full or hangs, executors proceed without waiting.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.actors.store.file import RunStore, Stored
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.executors.node.reasons import full_disk_advice
from cluster_reconciler.executors.operations.checked_provider import CallFailed
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    DestroyLease,
    EffectError,
    LogicalNodeId,
    LookupEndpoint,
    PlannedEffect,
)

WRITE_TIMEOUT_S = 3.0
"""The number of seconds to wait for a write before the disk counts as unresponsive."""
BATCH_S = 0.2
"""The number of seconds for which changes are collected into one write of the state file, unless a
caller is waiting for that write.
"""
SHARE_S, SHARE_MAX_S = 0.0007, 0.005
"""How long an awaited write is put off for each other node that has a machine, and in all.  In a
sweep of short tasks, the other nodes soon wait too, and one sync then serves them all.
"""
RETRY_S = 1.0


def needs_saved_state(effect: PlannedEffect) -> bool:
    """Return whether the provider operation `effect` must wait until its node's latest state is
    saved to disk.
    """
    return not isinstance(effect.command, LookupEndpoint | BootstrapConvergenceObserved)


class StoreWriter:
    """Writes the state file in a background thread.

    It is thread-safe, and never holds its lock during a write.
    """

    def __init__(
        self,
        store: RunStore,
        record: StoredStateTracker,
        aside: Path | None,
        background: BackgroundRunner,
    ) -> None:
        """Create the writer that saves the state from `record` to `store`, without starting its
        thread.

        If `aside` is a path, the existing state file is moved there as a backup before the first
        write.
        """
        self._store, self._record, self._aside = store, record, aside
        self._warn = partial(background.warn, "store")
        self.before_write: Callable[[Stored], None] = lambda _stored: None
        self._lock = threading.RLock()
        self._work, self._done = threading.Condition(self._lock), threading.Condition(self._lock)
        self._written, self._awaited = 0, record.version
        """The version of the run's state that is on disk (`_written`), and the newest version that
        a caller is waiting to have on disk (`_awaited`).
        """
        self._is_failing = self._is_closed = False
        self._failing_since = monotonic()
        name = "the writing of the state file"
        self._deadline = background.timed(name, advice=f"check the disk of {store.path}")
        self._loop = background.repeat(
            name, self._write_when_due, thread="store-writer", after=None, limit_s=NO_LIMIT
        )

    def start(self) -> None:
        """Start the writer thread, and wait until the initial state is written."""
        self._store.noted = self._flush_notes
        self._store.begin_anew()
        self._loop.start()
        self.flush()

    def schedule_write_if_changed(self, touched: Iterable[LogicalNodeId]) -> None:
        """Check the `touched` nodes for changes, and schedule a state file write if needed."""
        with self._lock:
            was_idle = self._record.version == self._written
            self._record.track_changes(touched)
            if was_idle and self._record.version > self._written:
                self._work.notify()

    def wait_until_stored(self, effect: PlannedEffect) -> None:
        """Wait until a node's latest state is saved to disk.  Call this before running `effect`, a
        provider operation on that node.

        If saving fails, most operations may go ahead anyway.  The exception is destroying the
        machine of a job that succeeded, for which this raises CallFailed.  With the machine gone
        and the success unsaved, a crash would make the job run again.
        """
        if not needs_saved_state(effect):
            return
        with self._lock:
            self._wait_for_version(version := self._record.versions.get(effect.node, 0))
            if version <= self._written or not isinstance(effect.command, DestroyLease):
                return
            timeout = self._record.destroy_delay_if_unsaved(effect.node)
            if timeout is not None and monotonic() - self._failing_since < timeout.total_seconds():
                cause = f"its machine stays until its success is stored in {self._store.path}"
                raise CallFailed(EffectError(f"{cause}; check that disk", is_held=True))

    def flush(self) -> None:
        """Wait until all changes so far are in the state file, unless writing fails or hangs."""
        with self._lock:
            self._wait_for_version(self._record.version)

    def flush_within(self, seconds: float) -> bool:
        """Wait for all changes so far to reach the state file.  Return False on a timeout."""
        with self._lock:
            self._wait_for_version(version := self._record.version)
            return self._done.wait_for(lambda: self._written >= version, seconds)

    def close(self, seconds: float) -> None:
        """Write the final state and stop the writer thread, waiting at most `seconds`.

        Call this only when no more provider operations can start, because nothing would record
        them.
        """
        with self._lock:
            self._is_closed = True
            self._work.notify()
        self._loop.join(seconds)

    def _flush_notes(self) -> None:
        """Save the extra values that were set with `RunStore.note`, and wait for the write."""
        with self._lock:
            self._record.version += 1
            self.flush()

    def _wait_for_version(self, version: int) -> None:
        """Wait until the changes up to number `version` are on disk, or writing fails or hangs."""
        if version <= self._written or self._is_closed:
            return
        # Wake the writer thread, unless an earlier waiter has already done so.
        if self._awaited <= self._written:
            self._work.notify()
        self._awaited = max(self._awaited, version)
        if not self._done.wait_for(
            lambda: self._written >= version or self._is_failing, WRITE_TIMEOUT_S
        ):
            late = "its writer" if self._loop.has_fault else "the disk"
            self._report_failure(f"{late} has not answered within {WRITE_TIMEOUT_S:g} s")

    def _report_failure(self, why: str) -> None:
        """Warn that the state file cannot be written, and wake the threads that wait for it."""
        if not self._is_failing:
            self._is_failing, self._failing_since = True, monotonic()
        self._done.notify_all()
        self._warn(
            f"{self._store.path} cannot be written: {why}; check the disk.  The nodes keep "
            f"running, and the file is written as soon as possible{full_disk_advice(why)}"
        )

    def _must_write_now(self) -> bool:
        """Return whether to write the state file at once instead of collecting more changes."""
        return self._is_closed or (self._awaited > self._written and not self._is_failing)

    def _write_when_due(self) -> float | None:
        """Wait for a batch of changes, and write it.  Return None after the last write."""
        with self._lock:
            self._work.wait_for(lambda: self._is_closed or self._record.version > self._written)
            self._work.wait_for(self._must_write_now, RETRY_S if self._is_failing else BATCH_S)
            if (others := self._record.active_node_count - 1) > 0:
                self._work.wait_for(lambda: self._is_closed, min(others * SHARE_S, SHARE_MAX_S))
            is_last = self._is_closed
        try:
            with self._deadline:
                self._write_changes(is_last=is_last)
        except BaseException as error:  # noqa: BLE001 - the waiting executors must learn of it
            # Rewrite the whole file next time, because the new results were already taken.
            self._store.begin_anew()
            with self._lock:
                self._report_failure(getattr(error, "strerror", None) or repr(error))
        return None if is_last else 0.0

    def _write_changes(self, *, is_last: bool) -> None:
        """Write the changes so far, and release the threads that wait for them."""
        with self._lock:
            version = self._record.version
            if is_last:
                self._store.begin_anew(is_last=True)
            # Append only the new job results if possible.  Rewriting all results each time would
            # slow down a large sweep.
            new = self._record.take_new_results()
            appends = new is not None and self._store.can_append
            stored = self._record.file_content(new if appends else None, is_last=is_last)
        self.before_write(stored)
        began = monotonic()
        self._write(stored, appends=appends)
        with self._lock:
            self._written = version
            self._done.notify_all()
            # While `_is_failing` is set, provider operations do not wait for the disk.  Keep it set
            # until a write is quick or nothing is left to write, so that a slow disk cannot delay
            # them.
            if monotonic() - began < WRITE_TIMEOUT_S or version == self._record.version:
                self._is_failing = False
                self._warn(None)

    def _write(self, stored: Stored, *, appends: bool) -> None:
        """Write the state file, first moving a damaged old file out of the way if there is one."""
        if self._aside is not None:
            with suppress(FileNotFoundError):
                self._store.move_to(self._aside)
            self._aside = None
        write = self._store.append if appends else self._store.write
        write(replace(stored, notes=self._store.notes.copy()))

"""Reports the progress of copying files into a local node's folder, which is part of its start."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.executors.provider import BootstrapContext, Notices, Wait
from cluster_reconciler.executors.providers.common.reporter import Reporter
from cluster_reconciler.executors.support.background import BackgroundRunner, Warn

POLL_S = 0.25


class _CopyProgress(Struct, eq=False):
    """Detects whether a copy of a node's files advances, from the copying thread's CPU time."""

    context: BootstrapContext
    notices: Notices
    clock: int
    """The CPU clock of the thread that copies."""
    used: int | None = None
    """The reading of that clock at the last poll, or None before the first."""

    def report_progress(self) -> None:
        """Show that the node's files are being copied, and report if the copy has advanced.

        The copy counts as advancing if its thread has used CPU time since the last call.
        """
        before, self.used = self.used, time.clock_gettime_ns(self.clock)
        # Report nothing at the first poll, because most copies finish before the second.
        if before is not None:
            self.notices.waits(self.context.identity, Wait("the copy of its files"))
            if self.used != before:
                Reporter(self.context).report_upload_progress()


class CopyMonitor:
    """Reports the progress of file copies into local nodes' folders, from one background thread."""

    def __init__(self, warn: Warn) -> None:
        self._copies: set[_CopyProgress] = set()
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._background = BackgroundRunner(warn)
        self._poller = self._background.repeat(
            "the progress report of its copies", self._poll, thread="copy-progress", after=None
        )

    def close(self) -> None:
        """Stop the thread that reports the progress of file copies, as the provider closes."""
        self._closed.set()
        self._background.close()

    @contextmanager
    def monitor_copy(self, context: BootstrapContext, notices: Notices) -> Iterator[None]:
        """Report progress while the `with` block copies a node's files.

        The node's status shows the copy, and each sign of progress restarts the reconciler's
        `operation_timeout`.  Progress means that the calling thread has used CPU time.  So one huge
        file does not cause a timeout, but a hung disk does.
        """
        copy = _CopyProgress(context, notices, time.pthread_getcpuclockid(threading.get_ident()))
        with self._lock:
            self._copies.add(copy)
        self._poller.wake()
        try:
            yield
        finally:
            with self._lock:
                self._copies.remove(copy)
            if copy.used is not None:
                notices.waits(context.identity, None)

    def _poll(self) -> float | None:
        """Report the progress of each file copy, or return None if there is none."""
        # Pause here, where a new copy cannot end the pause.
        if self._closed.wait(POLL_S):
            return None
        with self._lock:
            for copy in self._copies:
                copy.report_progress()
            return 0.0 if self._copies else None

"""Reports the progress of copying files into a local node's folder, which is part of its start."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.executors.provider import BootstrapContext, Notices, Wait
from cluster_reconciler.executors.providers.common.reporter import Reporter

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

    def __init__(self) -> None:
        self._copies: set[_CopyProgress] = set()
        self._is_watched = False
        self._lock, self._closed = threading.Lock(), threading.Event()

    def close(self) -> None:
        """Stop the thread that reports the progress of file copies, as the provider closes."""
        self._closed.set()

    @contextmanager
    def monitor_copy(self, context: BootstrapContext, notices: Notices) -> Iterator[None]:
        """Report progress while the `with` block copies a node's files.

        The node's status shows the copy, and each sign of progress restarts the reconciler's
        `operation_timeout`.  Progress means that the calling thread has used CPU time.  So one huge
        file does not cause a timeout, but a hung disk does.

        Raises RuntimeError if the monitoring thread cannot be started.
        """
        copy = _CopyProgress(context, notices, time.pthread_getcpuclockid(threading.get_ident()))
        with self._lock:
            if not self._is_watched:
                threading.Thread(
                    target=self._poll_copies, name="copy-progress", daemon=True
                ).start()
                self._is_watched = True
            self._copies.add(copy)
        try:
            yield
        finally:
            with self._lock:
                self._copies.remove(copy)
            if copy.used is not None:
                notices.waits(context.identity, None)

    def _poll_copies(self) -> None:
        """Periodically report the progress of each file copy, for as long as there are any."""
        while not self._closed.wait(POLL_S):
            with self._lock:
                # Keep `_is_watched` false while reporting.  If an error kills this thread, the next
                # copy then starts a new polling thread.
                self._is_watched = False
                if not self._copies:
                    return
                for copy in self._copies:
                    copy.report_progress()
                self._is_watched = True

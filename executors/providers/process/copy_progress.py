"""Reports the progress of copying files into a local node's folder, which is part of its start."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.executors.provider import BootstrapContext, Notices, Wait
from cluster_reconciler.executors.providers.common.reporter import Reporter

LOOK_S = 0.25


class _CopyProgress(Struct, eq=False):
    context: BootstrapContext
    notices: Notices
    clock: int
    """The CPU clock of the thread that copies."""
    used: int | None = None
    """The reading of that clock at the last look, or None before the first."""

    def look(self) -> None:
        before, self.used = self.used, time.clock_gettime_ns(self.clock)
        if before is not None:  # Most copies are over before a second look.
            self.notices.waits(self.context.identity, Wait("the copy of its files"))
            if self.used != before:
                Reporter(self.context).copying()


class Copies:
    """Watches all copies of one provider with one thread, which ends when it finds none."""

    def __init__(self) -> None:
        self._copies: set[_CopyProgress] = set()
        self._is_watched = False
        self._lock, self._closed = threading.Lock(), threading.Event()

    def close(self) -> None:
        """End the thread, because the provider is closing."""
        self._closed.set()

    @contextmanager
    def copying(self, context: BootstrapContext, notices: Notices) -> Iterator[None]:
        """Report progress while the `with` block copies a node's files.

        The node's status shows the copy, and each sign of progress restarts the reconciler's
        `operation_timeout`.  Progress means that the calling thread has used CPU time.  So one huge
        file does not cause a timeout, but a hung disk does.

        Raises RuntimeError if the monitoring thread cannot be started.
        """
        copy = _CopyProgress(context, notices, time.pthread_getcpuclockid(threading.get_ident()))
        with self._lock:
            if not self._is_watched:
                threading.Thread(target=self._watch, name="copy-progress", daemon=True).start()
                self._is_watched = True
            self._copies.add(copy)
        try:
            yield
        finally:
            with self._lock:
                self._copies.remove(copy)
            if copy.used is not None:
                notices.waits(context.identity, None)

    def _watch(self) -> None:
        while not self._closed.wait(LOOK_S):
            with self._lock:
                self._is_watched = False  # After an error too, the next copy starts a new thread.
                if not self._copies:
                    return
                for copy in self._copies:
                    copy.look()
                self._is_watched = True

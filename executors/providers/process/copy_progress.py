"""Reports the progress of copying files into a local node's folder, which is part of its start."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from cluster_reconciler.executors.provider import BootstrapContext, Notices, Wait
from cluster_reconciler.executors.providers.common.reporter import Reporter

LOOK_S = 0.5


@contextmanager
def copying(context: BootstrapContext, notices: Notices) -> Iterator[None]:
    """Report progress while the `with` block copies a node's files.

    The node's status shows the copy, and each sign of progress restarts the reconciler's
    `operation_timeout`.  Progress means that the calling thread has used CPU time.  So one huge
    file does not cause a timeout, but a hung disk does.

    Raises RuntimeError if the monitoring thread cannot be started.
    """
    clock, done = time.pthread_getcpuclockid(threading.get_ident()), threading.Event()

    def watch() -> None:
        used = time.clock_gettime_ns(clock)
        while not done.wait(LOOK_S):
            notices.waits(context.identity, Wait("the copy of its files"))
            used_before = used
            used = time.clock_gettime_ns(clock)
            if used != used_before:
                Reporter(context).copying()

    watcher = threading.Thread(target=watch, name="copy-progress", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()
        notices.waits(context.identity, None)

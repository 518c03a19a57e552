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
    """Show in the node's status that its files are being copied during the `with` block, and
    restart the timeout `operation_timeout` whenever the copy progresses.

    Progress is measured by this thread's CPU time.  That grows while files are listed, hashed or
    copied, even within one large file, and stands still on a hung disk.  Raises RuntimeError if no
    thread can be started.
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

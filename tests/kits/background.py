"""A runner of background work whose time the test steps, and a system that refuses threads."""

import threading
from contextlib import contextmanager
from unittest.mock import patch

from cluster_reconciler.executors.support.background import LIMIT_S, BackgroundRunner
from cluster_reconciler.executors.support.watchdog import TICK_S, Watchdog


class SteppedWatchdog(Watchdog):
    """A watchdog that has no thread."""

    def _start_thread(self):
        pass


class SteppedRunner(BackgroundRunner):
    """A runner with real threads, whose deadlines pass only in `advance`."""

    def __init__(self, limit_s=LIMIT_S, **options):
        self.shown, self.published = {}, []
        super().__init__(self._show, limit_s, watchdog=SteppedWatchdog(), **options)

    def _show(self, topic, text):
        if text is None:
            self.shown.pop(topic, None)
        elif text != self.shown.get(topic):
            self.shown[topic] = text
            self.published.append(text)

    @property
    def warnings(self):
        return [*self.shown.values()]

    def advance(self, seconds=TICK_S):
        for _ in range(round(seconds / TICK_S)):
            self._watchdog.tick()

    def pass_deadline(self):
        self.advance(self.limit_s + TICK_S)


@contextmanager
def refusing_threads(prefix=""):
    """Refuse to start the threads whose name begins with `prefix`, and yield their names."""
    start, refused = threading.Thread.start, []

    def start_or_refuse(thread):
        if thread.name.startswith(prefix):
            refused.append(thread.name)
            raise RuntimeError("can't start new thread")
        start(thread)

    with patch.object(threading.Thread, "start", start_or_refuse):
        yield refused

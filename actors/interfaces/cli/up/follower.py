"""Follows a background reconciler on behalf of a foreground `up` or `run`."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from datetime import datetime, timedelta
from heapq import merge

from cluster_reconciler.actors.results.logs.journal import EventReader
from cluster_reconciler.actors.runs.control.api.reports import LogLine, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.client.live import create_run_reader
from cluster_reconciler.actors.runs.control.client.run import Run, connection_of

POLL_S = 0.05


class RunFollower:
    """Waits for a run as `wait` does, and meanwhile reads its events and its nodes' output."""

    def __init__(
        self,
        run: Run,
        *,
        has_output: bool,
        since: datetime | None = None,
        timeout: timedelta | None = None,
    ) -> None:
        """Begin to wait.  Without `since`, the output begins with each node's latest start."""
        self._run, self._has_output, self._since = run, has_output, since
        self.outcome: Future[RunStatus] = Future()
        """What `Run.wait` has returned or raised."""
        threading.Thread(
            target=self._wait_and_set_outcome, args=[timeout], name="wait", daemon=True
        ).start()

    def _wait_and_set_outcome(self, timeout: timedelta | None) -> None:
        """Wait for the run as `wait` does, and put the status or error in the future `outcome`."""
        try:
            self.outcome.set_result(self._run.wait(timeout))
        except Exception as error:  # noqa: BLE001 - the main thread raises it
            self.outcome.set_exception(error)

    def events_and_output(
        self, idle: Callable[[], None], *, stays: Callable[[], bool] = lambda: False
    ) -> Iterator[RunEvent | LogLine]:
        """Yield the run's events and its nodes' log lines as they arrive.

        Stop once the wait for the run has ended and `stays()` returns false.  `idle()` is called
        between two polls.
        """
        run = connection_of(self._run)
        since = self._since
        events = EventReader(run.folder.path)
        past, read_more = (
            create_run_reader(run).open_logs((), whole=bool(since))
            if self._has_output
            else ((), None)
        )
        # `nodes` tells `read_more` which other logs to read.  It is filled from the events below,
        # because the stored status might not list a new node yet.
        nodes: set[str] = set()

        def new_log_lines() -> Iterator[LogLine]:
            """Yield the nodes' output that has not been yielded yet, if output was requested."""
            if read_more:
                run.launch_pass_to_update_logs(follows=True)
                yield from past
                yield from read_more(nodes)

        while True:
            has_outcome, began = self.outcome.done(), time.thread_time()
            is_last = has_outcome and not stays()
            events.folder = run.current_files().path
            new_events = [*events.read()]
            nodes.update(event.node for event in new_events if event.node)
            sources: list[Iterable[RunEvent | LogLine]] = [new_events, new_log_lines()]
            for item in merge(*sources, key=lambda item: item.at):
                if since is None or item.at >= since:
                    yield item
            if is_last:
                return
            idle()
            # Pause longer after a slow poll, to leave the CPU to the reconciler of a large run.
            pause = min(max(POLL_S, 5 * (time.thread_time() - began)), 0.5)
            if has_outcome:
                time.sleep(pause)
            else:
                wait([self.outcome], pause)

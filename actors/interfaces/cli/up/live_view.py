"""The live table of nodes that `up` shows on a terminal, below the other lines."""

import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from threading import Event, Thread
from types import FrameType

from msgspec import Struct
from rich.console import Console
from rich.text import Text

from cluster_reconciler.actors.interfaces.cli.formatting import sorted_for_display
from cluster_reconciler.actors.interfaces.cli.output import Output, is_terminal_background_job
from cluster_reconciler.actors.interfaces.cli.up.live_numbers import LiveMetricsReader
from cluster_reconciler.actors.interfaces.cli.up.live_table import table_lines
from cluster_reconciler.actors.reports.provider_lists import listed_provider_text
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.reports.unlisted import Unlisted
from cluster_reconciler.actors.runs.control.api.costs import (
    cost_line,
    has_cost_or_budget,
    spend_view,
)
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobRow
from cluster_reconciler.actors.runs.manager.status_view import describe_node_counts
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.text import printable


class _StatusSnapshot(Struct, frozen=True):
    """A cluster status with a precomputed summary and node order, so that redraws are cheap."""

    status: ClusterStatus
    at: float
    """When the status arrived, by the monotonic clock."""
    summary: str
    nodes: list[NodeStatus]
    """The nodes in their display order."""
    unlisted: int
    """The number of further tasks, which would not fit anyway."""


def _metrics_key(node: NodeStatus) -> object:
    """Return the cache key of a node's metrics, which changes when the node restarts or ends."""
    return node.node, node.attempt, node.restarts, node.result, *node.values.items()


class LiveView:
    """Keeps a table of the nodes at the bottom of the terminal.

    Create it on the main thread, which handles Ctrl-Z, and draw it on the thread that writes to
    stdout.
    """

    def __init__(
        self,
        output: Output,
        ask: Callable[..., tuple[ClusterStatus, Unlisted]],
        numbers: LiveMetricsReader | None,
    ) -> None:
        """Start polling `ask` for the cluster's status, and `numbers` for the jobs in view.

        `ask` gets the number of `examples` to list of the queued and of the succeeded tasks.
        Each polling has its own thread, so that a slow answer or disk does not block the display.
        """
        self._output = output
        self._ask = ask
        self._numbers = numbers
        self._seen: _StatusSnapshot | None = None
        self._rows: dict[object, JobRow] = {}
        """The metrics of the jobs in view, by `_metrics_key`."""
        self.console = Console(force_terminal=True, no_color=not output.stdout_has_colour)
        self._shown: list[int] = []
        """The width of each line of the node table as last drawn.  A redraw uses the widths to work
        out how many terminal rows to erase.
        """
        self._is_suspended = False
        self._is_hidden = Event()
        signal.signal(signal.SIGTSTP, self._erase_table_and_suspend)
        Thread(target=self._poll_status, name="live status", daemon=True).start()
        if numbers is not None:
            Thread(
                target=self._poll_metrics, args=[numbers], name="live numbers", daemon=True
            ).start()

    def draw(self, lines: str, *, is_last: bool) -> None:
        """Print the text `lines`, and redraw the live table of nodes below it.

        With `is_last`, erase the table instead of redrawing it.
        """
        width = self.console.width
        # Count the rows to erase, including lines that wrapped when the terminal became narrower.
        rows = sum(max(1, -(-cells // width)) for cells in self._shown)
        is_hidden = is_last or self._is_suspended or is_terminal_background_job(sys.stdout.fileno())
        table = [] if is_hidden or self._seen is None else self._render_table(self._seen)
        with self.console.capture() as drawn:
            for line in table:
                line.truncate(width, overflow="ellipsis")
                self.console.print(line)
        self._shown = [line.cell_len for line in table]
        erased = f"\x1b[{rows}F\x1b[J" if rows else ""
        self._output.data(f"{erased}{lines}{drawn.get()}", end="")
        if is_hidden:
            self._is_hidden.set()

    def _render_table(self, seen: _StatusSnapshot) -> list[Text]:
        """Return the live display's styled lines: summary, cost, warnings, providers and nodes."""
        status = seen.status
        now = status.at + timedelta(seconds=time.monotonic() - seen.at)
        lines = [(seen.summary, "bold"), *((text, "red") for text in status.warnings[:2])]
        spend = spend_view(status.spend)
        if spend and has_cost_or_budget(spend):
            lines.insert(1, (cost_line(spend, has_list=bool(status.entries)), ""))
        for entry in status.entries[: self._max_table_height() // 2]:
            text = f"{entry.group} on {entry.provider}: {listed_provider_text(entry)}"
            lines.append((printable(text), ""))
        height = max(4, self._max_table_height() - len(lines))
        rows = (self._rows.get(_metrics_key(node)) for node in seen.nodes[:height])
        numbers = {row.node: row for row in rows if row}
        lines += table_lines(
            seen.nodes,
            numbers,
            now,
            width=self.console.width,
            height=height,
            unlisted=seen.unlisted,
            with_provider=bool(status.entries),
        )
        return [Text(*line) for line in lines]

    def _max_table_height(self) -> int:
        return max(4, self.console.height * 3 // 4)

    def _poll_status(self) -> None:
        """Keep querying the cluster's status for the live table.  This never returns."""
        while True:
            began = time.monotonic()
            # Ignore errors of the cluster, because the main thread reports them.
            with suppress(Exception):
                status, unlisted = self._ask(examples=self._max_table_height())
                has_numbers = bool(self._numbers and self._numbers.groups_with_metrics())
                nodes = sorted_for_display(status.nodes, has_numbers=has_numbers)
                more = sum(map(len, unlisted.values()))
                self._seen = _StatusSnapshot(
                    status, time.monotonic(), describe_node_counts(status, unlisted), nodes, more
                )
            # Pause longer after a slow query, so that polling does not slow down a large cluster's
            # driver.
            time.sleep(min(2.0, max(0.25, 20 * (time.monotonic() - began))))

    def _poll_metrics(self, numbers: LiveMetricsReader) -> None:
        """Keep rereading the jobs' metrics for the live table.  This never returns."""
        while True:
            began = time.thread_time()
            try:
                self._rows = self._read_metrics(numbers)
            except Exception as error:  # noqa: BLE001 - the run goes on, and so must the table
                logger.debug("the live table cannot read the jobs' metrics: {!r}", error)
                # Clear the metrics, so that old values do not look current.
                self._rows = {}
            time.sleep(min(10.0, max(0.5, 50 * (time.thread_time() - began))))

    def _read_metrics(self, numbers: LiveMetricsReader) -> dict[object, JobRow]:
        """Read the metrics of the jobs that fit on the screen, keyed by `_metrics_key`."""
        seen, groups = self._seen, numbers.groups_with_metrics()
        if seen is None or not groups:
            return {}
        in_view = seen.nodes[: self._max_table_height()]
        jobs = [node for node in in_view if node.group in groups and not node.is_pool]
        return dict(zip(map(_metrics_key, jobs), numbers.rows(seen.status, jobs), strict=True))

    def _erase_table_and_suspend(self, number: int, _: FrameType | None) -> None:
        """Handle Ctrl-Z: erase the table of nodes from the terminal, then suspend the process as
        usual.
        """
        self._is_hidden.clear()
        self._is_suspended = True
        # Wait only briefly for the table to be erased, because writing to the terminal may block.
        self._is_hidden.wait(0.5)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        # Execution continues here after `fg` or `bg`.  Reinstall the handler for the next Ctrl-Z.
        signal.signal(number, self._erase_table_and_suspend)
        self._is_suspended = False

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

from cluster_reconciler.actors.cli.formatting import in_display_order
from cluster_reconciler.actors.cli.output import Output, is_in_background
from cluster_reconciler.actors.cli.up.live_numbers import LiveNumbers
from cluster_reconciler.actors.cli.up.live_table import table_lines
from cluster_reconciler.actors.control.api.costs import cost_line, is_priced, view_of
from cluster_reconciler.actors.control.run_dir.summaries import JobRow
from cluster_reconciler.actors.reports.provider_lists import entry_text
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.reports.unlisted import Unlisted
from cluster_reconciler.actors.service.status_view import summary
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.text import printable


class _Seen(Struct, frozen=True):
    """A status, with the work on all of its nodes done once, so that each redraw is cheap."""

    status: ClusterStatus
    at: float
    """When the status arrived, by the monotonic clock."""
    summary: str
    nodes: list[NodeStatus]
    """The nodes in their display order."""
    unlisted: int
    """The number of further tasks, which would not fit anyway."""


def _try_of(node: NodeStatus) -> object:
    """Return a key that changes when the numbers that were read for a node no longer apply."""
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
        numbers: LiveNumbers | None,
    ) -> None:
        """Start polling `ask` for the cluster's status, and `numbers` for the jobs in view.

        `ask` gets the number of `examples` to list of the queued and of the succeeded tasks.
        Each polling has its own thread, so that a slow answer or disk does not block the display.
        """
        self._output = output
        self._ask = ask
        self._numbers = numbers
        self._seen: _Seen | None = None
        self._rows: dict[object, JobRow] = {}
        """The numbers of the jobs in view, by `_try_of`."""
        self.console = Console(force_terminal=True, no_color=not output.colours_data)
        self._shown: list[int] = []
        """The width of each line of the node table as last drawn.  A redraw uses the widths to work
        out how many terminal rows to erase.
        """
        self._is_suspended = False
        self._is_hidden = Event()
        signal.signal(signal.SIGTSTP, self._suspend)
        Thread(target=self._ask_on, name="live status", daemon=True).start()
        if numbers is not None:
            Thread(target=self._read_on, args=[numbers], name="live numbers", daemon=True).start()

    def draw(self, lines: str, *, is_last: bool) -> None:
        """Print the text `lines`, and redraw the live table of nodes below it.

        With `is_last`, erase the table instead of redrawing it.
        """
        width = self.console.width
        # If the terminal has become narrower, it has wrapped the lines.
        rows = sum(max(1, -(-cells // width)) for cells in self._shown)
        is_hidden = is_last or self._is_suspended or is_in_background(sys.stdout.fileno())
        table = [] if is_hidden or self._seen is None else self._table(self._seen)
        with self.console.capture() as drawn:
            for line in table:
                line.truncate(width, overflow="ellipsis")
                self.console.print(line)
        self._shown = [line.cell_len for line in table]
        erased = f"\x1b[{rows}F\x1b[J" if rows else ""
        self._output.data(f"{erased}{lines}{drawn.get()}", end="")
        if is_hidden:
            self._is_hidden.set()

    def _table(self, seen: _Seen) -> list[Text]:
        status = seen.status
        now = status.at + timedelta(seconds=time.monotonic() - seen.at)
        lines = [(seen.summary, "bold"), *((text, "red") for text in status.warnings[:2])]
        spend = view_of(status.spend)
        if spend and is_priced(spend):
            lines.insert(1, (cost_line(spend, has_list=bool(status.entries)), ""))
        for entry in status.entries[: self._height() // 2]:
            text = f"{entry.group} on {entry.provider}: {entry_text(entry)}"
            lines.append((printable(text), ""))
        height = max(4, self._height() - len(lines))
        rows = (self._rows.get(_try_of(node)) for node in seen.nodes[:height])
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

    def _height(self) -> int:
        return max(4, self.console.height * 3 // 4)

    def _ask_on(self) -> None:
        while True:
            began = time.monotonic()
            with suppress(Exception):  # The main thread reports errors of the cluster.
                status, unlisted = self._ask(examples=self._height())
                has_numbers = bool(self._numbers and self._numbers.groups())
                nodes = in_display_order(status.nodes, has_numbers=has_numbers)
                more = sum(map(len, unlisted.values()))
                self._seen = _Seen(status, time.monotonic(), summary(status, unlisted), nodes, more)
            # Without a longer pause, this would slow down the driver of a large cluster.
            time.sleep(min(2.0, max(0.25, 20 * (time.monotonic() - began))))

    def _read_on(self, numbers: LiveNumbers) -> None:
        while True:
            began = time.thread_time()
            try:
                self._rows = self._read(numbers)
            except Exception as error:  # noqa: BLE001 - the run goes on, and so must the table
                logger.debug("the live table cannot read the jobs' numbers: {!r}", error)
                self._rows = {}  # Old numbers must not pass for current ones.
            time.sleep(min(10.0, max(0.5, 50 * (time.thread_time() - began))))

    def _read(self, numbers: LiveNumbers) -> dict[object, JobRow]:
        seen, groups = self._seen, numbers.groups()
        if seen is None or not groups:
            return {}
        in_view = seen.nodes[: self._height()]
        jobs = [node for node in in_view if node.group in groups and not node.is_pool]
        return dict(zip(map(_try_of, jobs), numbers.rows(seen.status, jobs), strict=True))

    def _suspend(self, number: int, _: FrameType | None) -> None:
        """Handle Ctrl-Z: erase the table of nodes from the terminal, then suspend the process as
        usual.
        """
        self._is_hidden.clear()
        self._is_suspended = True
        self._is_hidden.wait(0.5)  # The terminal may take no data.
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        # The process is stopped here until `fg` or `bg`.
        signal.signal(number, self._suspend)
        self._is_suspended = False

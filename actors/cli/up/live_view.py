"""The live table of nodes that `up` shows on a terminal, below the other lines."""

import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from threading import Event, Thread
from types import FrameType

from rich.console import Console
from rich.text import Text

from cluster_reconciler.actors.cli.formatting import node_lines
from cluster_reconciler.actors.cli.output import Output, is_in_background
from cluster_reconciler.actors.control.api.costs import cost_line, is_priced, view_of
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.service.status_view import summary


class LiveView:
    """Keeps a table of the nodes at the bottom of the terminal.

    Create it on the main thread, which handles Ctrl-Z, and draw it on the thread that writes to
    stdout.
    """

    def __init__(self, output: Output, ask: Callable[[], ClusterStatus]) -> None:
        """Start polling `ask` for the cluster's status.

        The polling has its own thread, so that a slow answer does not block the display.
        """
        self._output = output
        self._ask = ask
        self._status: tuple[ClusterStatus, float] | None = None
        self.console = Console(force_terminal=True, no_color=not output.colours_data)
        self._shown: list[int] = []
        """The width of each line of the node table as last drawn.  A redraw uses the widths to work
        out how many terminal rows to erase.
        """
        self._is_suspended = False
        self._is_hidden = Event()
        signal.signal(signal.SIGTSTP, self._suspend)
        Thread(target=self._ask_on, name="live status", daemon=True).start()

    def draw(self, lines: str, *, is_last: bool) -> None:
        """Print the text `lines`, and redraw the live table of nodes below it.

        With `is_last`, erase the table instead of redrawing it.
        """
        width = self.console.width
        # If the terminal has become narrower, it has wrapped the lines.
        rows = sum(max(1, -(-cells // width)) for cells in self._shown)
        is_hidden = is_last or self._is_suspended or is_in_background(sys.stdout.fileno())
        table = [] if is_hidden or self._status is None else self._table(*self._status)
        with self.console.capture() as drawn:
            for line in table:
                line.truncate(width, overflow="ellipsis")
                self.console.print(line)
        self._shown = [line.cell_len for line in table]
        erased = f"\x1b[{rows}F\x1b[J" if rows else ""
        self._output.data(f"{erased}{lines}{drawn.get()}", end="")
        if is_hidden:
            self._is_hidden.set()

    def _table(self, status: ClusterStatus, at: float) -> list[Text]:
        now = status.at + timedelta(seconds=time.monotonic() - at)
        lines = [(summary(status), "bold"), *((text, "red") for text in status.warnings[:2])]
        spend = view_of(status.spend)
        if spend and is_priced(spend):
            lines.insert(1, (cost_line(spend), ""))
        height = max(4, self.console.height * 3 // 4 - len(lines))
        return [Text(*line) for line in (*lines, *node_lines(status.nodes, now, height))]

    def _ask_on(self) -> None:
        while True:
            began = time.monotonic()
            with suppress(Exception):  # The main thread reports errors of the cluster.
                self._status = self._ask(), time.monotonic()
            # Without a longer pause, this would slow down the driver of a large cluster.
            time.sleep(min(2.0, max(0.25, 20 * (time.monotonic() - began))))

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

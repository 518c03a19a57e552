"""Writes lines on threads of their own, so that only these wait for a slow reader."""

from collections.abc import Callable

from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.backlog import Backlog

LINES_MAX = 10_000
"""How many lines are kept for a reader that does not read."""


def missing(lines: int) -> str:
    """Return the line that stands where this many lines are missing."""
    return f"{counted(lines, 'line')} not shown: nobody read them"


class Writer:
    """Takes lines from any thread, also as a sink of loguru.  Only `end` waits."""

    def __init__(
        self,
        write: Callable[[str, bool], None],
        lost: Callable[[OSError], None],
        missing: Callable[[int], str | None] = missing,
    ) -> None:
        """`write` gets the new lines, or an empty text after a quarter of a second, and whether
        these are the last.  `lost` gets its OSError, after which nothing more is written."""
        self._write = write
        self._lost = lost
        self._missing = missing
        """Returns the line that stands for a number of dropped lines, or None to write nothing."""
        self._has_ended = False
        self._is_over = False
        """Nothing more is written."""
        self._lines: Backlog[str | int | None] = Backlog(
            "writer", self._handle, LINES_MAX, missing=int, tick_s=0.25
        )
        self._lines.start()

    def write(self, line: str, *, is_bulk: bool = False) -> None:
        """Write the line soon.  It is dropped, and counted, if too many wait already.  Bulk, such
        as the nodes' output, takes no room from other lines."""
        if not self._has_ended:
            self._lines.put(line.removesuffix("\n"), is_bulk=is_bulk)

    def end(self, seconds: float = 1.0, *last: str) -> bool:
        """Write these lines, and nothing after them.  Returns whether everything is written within
        this time.  Further calls only wait again."""
        if not self._has_ended:
            self._has_ended = True
            for line in (*last, None):
                self._lines.put(line, size=0)
        return self._lines.settle(seconds)

    stop = end
    """Called by loguru when it removes the sink."""

    def _handle(self, lines: list[str | int | None]) -> None:
        """None comes after the last line."""
        if self._is_over:
            return
        if None in lines:
            self._is_over = True
            lines = lines[: lines.index(None)]
        # A number counts the lines that were dropped at its position.
        texts = (self._missing(line) if isinstance(line, int) else line for line in lines)
        try:
            self._write("".join(f"{text}\n" for text in texts if text is not None), self._is_over)
        except OSError as error:
            self._is_over = True
            self._lost(error)

"""Follows and searches the stored output, in answers of a bounded size.

Secrets are masked before a line is stored, so a search cannot tell anything about them.
"""

import heapq
import itertools
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from time import monotonic

from msgspec import Struct

from cluster_reconciler.actors.results.logs.journal import OutputReader
from cluster_reconciler.actors.runs.control.api.reports import LogLine, RunStatus

LINES_MAX, TEXT_MAX = 1000, 512 * 1024
READ_S = 0.3
"""The time limit, in seconds, for reading logs for one dashboard response.  Nodes that were not
reached in that time are read for the next response.
"""
READERS_MAX = 16


class LogRequest(Struct, frozen=True):
    """The dashboard's request for log lines.  By default it covers each node's output since its
    last restart.
    """

    names: tuple[str, ...]
    search: str
    """The text that a log line must contain, ignoring case.  A search also covers output from
    before restarts, on the node's last three machines.
    """
    previous: bool
    tail: int | None = None
    """The maximum number of log lines to return.  If it is set, the request is one-off: the
    response's cursor cannot be used to get later lines.
    """
    offset: int | None = None
    """If it is set, a one-off request for the page that begins after this many lines."""
    backwards: bool = False
    """Whether the page ends at `offset` instead."""


class LogLines(Struct, frozen=True):
    """The dashboard's response with the log lines that are new since its previous request.

    `cursor` is a token that the next request passes back, to continue from here.
    """

    lines: list[LogLine]
    cursor: str
    skipped: int
    """The number of lines that did not fit into the response."""
    unread: int
    """The number of nodes whose logs are not read yet.  Later responses have their lines."""
    reset: bool
    """Whether the logs were read from the beginning, so that the page must replace the lines that
    it shows instead of appending.
    """


class _LogReader:
    """Reads the nodes' logs for one dashboard query, and remembers how far it has read."""

    def __init__(self, query: LogRequest, folder: Path, kept: dict[str, Path]) -> None:
        self.query, self._output = query, OutputReader(folder)
        self._output.elsewhere = kept
        self._starts: dict[str, tuple[int, int] | None] = {}
        """For each node, the start of its command from which the dashboard shows output, normally
        the latest start.  A start is identified by (attempt id, restart number).
        """
        self._round: deque[str] = deque()

    def read(self, folder: Path, nodes: Sequence[str], *, reset: bool) -> LogLines:
        """Read new log lines node by node for up to `READ_S` seconds, and return the newest.

        If time runs out, the next call continues with the remaining nodes.
        """
        self._output.folder, deadline = folder, monotonic() + READ_S
        self._round = self._round or deque(nodes)
        kept, count = list[LogLine](), 0
        while self._round:
            new = self._new_lines(self._round.popleft())
            count += len(new)
            kept += new[-LINES_MAX:]
            if monotonic() > deadline:
                break
        newest = heapq.nlargest(self.query.tail or LINES_MAX, kept[::-1], key=lambda line: line.at)
        kept = [*_within_text_limit(newest)][::-1]
        unread = sum(node not in self._starts for node in self._round)
        return LogLines(kept, secrets.token_hex(8), count - len(kept), unread, reset)

    def read_page(self, nodes: Sequence[str], offset: int) -> LogLines:
        """Return the page that begins, or ends, after `offset` lines of all these nodes' logs."""
        counter = itertools.count()
        lines = (line for node in nodes for line, _ in zip(self._new_lines(node), counter))  # noqa: B905
        oldest = heapq.nsmallest(offset + LINES_MAX, lines, key=lambda line: line.at)
        if self.query.backwards:
            page = [*_within_text_limit(reversed(oldest[:offset][-LINES_MAX:]))][::-1]
        else:
            page = [*_within_text_limit(oldest[offset:])]
        return LogLines(page, "", next(counter) - len(page), unread=0, reset=True)

    def _new_lines(self, node: str) -> list[LogLine]:
        """Return the node's log lines that match the query and have not been read before."""
        # Call `read` before `command_starts`.  In the other order, a restart between the two calls
        # would give us lines from a start that is missing from `starts`.
        query, lines = self.query, self._output.read(node)
        if node not in self._starts:
            starts = self._output.command_starts(node)[::-1][query.previous :]
            self._starts[node] = starts[0] if starts else None
        start = self._starts[node]
        if query.previous:
            lines = [line for line in lines if (line.attempt, line.life) == start]
        elif start and not query.search:
            lines = [line for line in lines if (line.attempt, line.life) >= start]
        if wanted := query.search.casefold():
            return [line for line in lines if wanted in line.text.casefold()]
        return lines


def _within_text_limit(lines: Iterable[LogLine]) -> Iterator[LogLine]:
    """Yield as many of the first lines as fit into `TEXT_MAX` characters."""
    size = 0
    for line in lines:
        size += len(line.text)
        if size > TEXT_MAX:
            return
        yield line


class DashboardLogs:
    """Reads one run's logs for the dashboard.  Only one thread may use it at a time."""

    def __init__(self, kept: Callable[[], dict[str, Path]] = dict) -> None:
        """Start with no logs open.  `kept()` returns the folders of the jobs' archived logs."""
        self._kept = kept
        self._readers: dict[str, _LogReader] = {}
        """The log readers in use, keyed by the cursor that each last gave to a browser, least
        recently used first.
        """

    def read(self, folder: Path, query: LogRequest, cursor: str, status: RunStatus) -> LogLines:
        """Return the log lines that match `query` and are new since the previous call.

        Each result has a cursor to pass to the next call.  A cursor works only once.  With a used
        or unknown cursor, the call behaves like a first call.
        """
        names, groups = {*query.names}, {group.group for group in status.groups}
        members = (node.node for node in status.nodes if not names or node.group in names)
        nodes = [*dict.fromkeys([*members, *sorted(names - groups)])]
        known = self._readers.pop(cursor, None)
        reader = (
            known if known and known.query == query else _LogReader(query, folder, self._kept())
        )
        if query.offset is not None:
            return reader.read_page(nodes, query.offset)
        lines = reader.read(folder, nodes, reset=reader is not known)
        if query.tail is None:
            self._readers[lines.cursor] = reader
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]
        return lines

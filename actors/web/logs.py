"""Follows and searches the stored output, in answers of a bounded size.

Secrets are masked before a line is stored, so a search cannot tell anything about them.
"""

import heapq
import secrets
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import LogLine, RunStatus
from cluster_reconciler.actors.control.run_dir.journal import OutputReader

LINES_MAX, TEXT_MAX = 1000, 512 * 1024
READ_S = 0.3
"""After so long, the remaining nodes are left to the next answer."""
READERS_MAX = 16


class Query(Struct, frozen=True):
    """Which lines.  They are of the command's present start and later ones, as with `logs -f`."""

    names: tuple[str, ...]
    search: str
    """Plain text, in any case.  It is looked for in all starts of the last three attempts."""
    previous: bool
    tail: int | None = None
    """Only so many, and its cursor leads nowhere."""


class Lines(Struct, frozen=True):
    """The latest of the lines since a cursor."""

    lines: list[LogLine]
    cursor: str
    skipped: int
    """So many earlier lines did not fit."""
    unread: int
    """So many nodes were not looked at yet.  Their lines come with the next answers."""
    reset: bool
    """These lines are from the beginning, and replace what was shown."""


class _Reader:
    def __init__(self, query: Query, folder: Path) -> None:
        self.query, self._output = query, OutputReader(folder)
        self._starts: dict[str, tuple[int, int] | None] = {}
        """For each node that was looked at, the start that was asked for."""
        self._round: deque[str] = deque()

    def read(self, folder: Path, nodes: Sequence[str], *, reset: bool) -> Lines:
        self._output.folder, deadline = folder, monotonic() + READ_S
        self._round = self._round or deque(nodes)
        kept, count = list[LogLine](), 0
        while self._round:
            new = self._of(self._round.popleft())
            count += len(new)
            kept += new[-LINES_MAX:]
            if monotonic() > deadline:
                break
        kept = _fitting(kept, self.query.tail or LINES_MAX)
        unread = sum(node not in self._starts for node in self._round)
        return Lines(kept, secrets.token_hex(8), count - len(kept), unread, reset)

    def _of(self, node: str) -> list[LogLine]:
        # The lines come first, because a start may be added between the two looks.
        query, lines = self.query, self._output.read(node)
        if node not in self._starts:
            starts = self._output.starts(node)[::-1][query.previous :]
            self._starts[node] = starts[0] if starts else None
        start = self._starts[node]
        if query.previous:
            lines = [line for line in lines if (line.attempt, line.life) == start]
        elif start and not query.search:
            lines = [line for line in lines if (line.attempt, line.life) >= start]
        if wanted := query.search.casefold():
            return [line for line in lines if wanted in line.text.casefold()]
        return lines


def _fitting(lines: list[LogLine], most: int) -> list[LogLine]:
    """The latest ones, in the order of their times."""
    latest, size = [], 0
    for index in heapq.nlargest(most, range(len(lines)), key=lambda n: (lines[n].at, n)):
        if (size := size + len(lines[index].text)) > TEXT_MAX:
            break
        latest.append(lines[index])
    return latest[::-1]


class Logs:
    """The readers of one run, for one thread at a time."""

    def __init__(self) -> None:
        self._readers: dict[str, _Reader] = {}
        """By the cursor that each has given last.  The one that was used last is at the end."""

    def read(self, folder: Path, query: Query, cursor: str, status: RunStatus) -> Lines:
        """A cursor works once.  With an unknown one, as after a lost answer, it begins anew."""
        names, groups = {*query.names}, {group.group for group in status.groups}
        members = (node.node for node in status.nodes if not names or node.group in names)
        nodes = [*dict.fromkeys([*members, *sorted(names - groups)])]
        known = self._readers.pop(cursor, None)
        reader = known if known and known.query == query else _Reader(query, folder)
        lines = reader.read(folder, nodes, reset=reader is not known)
        if query.tail is None:
            self._readers[lines.cursor] = reader
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]
        return lines

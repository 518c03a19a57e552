"""Buffers a node's latest lines in memory, and limits the rate at which they are sent.

A short burst of lines is sent in full.  Continuous heavy output is throttled to a steady rate,
because the reconciler reads from many nodes.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict, deque

from cluster_reconciler.executors.node.named_tuple import NamedTuple

KEPT_BYTES = 256 * 1024
"""The bytes of a node's latest output that are kept in memory, for each of stdout and stderr.
`KEPT_COST` may allow more.
"""
KEPT_COST = 1024 * 1024
"""The size at which the in-memory buffer of a node's stdout or stderr drops its oldest lines.

Each line counts as its length plus `COST_A_LINE`.  Even above this size, the latest `KEPT_BYTES` of
text are kept.
"""
PIECE_BYTES = 4096
PIECES_MAX = 16 * 1024
COST_A_LINE = 80
"""The bytes that are added to each output line's length when rate limits are applied, to account
for the reconciler's fixed work per line.
"""
COST_A_SECOND = 256 * 1024

RENUMBERED = "[the start of the log is gone, so lines may be missing or repeated here]"
"""The warning that is added to a node's log when a new reconciler cannot tell which lines the
previous one has read.  Providers send it with line number 0.
"""
REDRAWN = "\r\x1b[K"
"""The suffix that marks a line as a progress bar update, which the stream's next line replaces."""


class OutputChunk(NamedTuple):
    """Consecutive lines of a node's stdout or stderr.  `begin` and `end` are line positions in the
    combined output of both streams.
    """

    begin: int
    end: int
    stream: str
    number: int
    """The line number of the piece's first line within its own stream, starting at 1."""
    text: str

    @property
    def cost(self) -> int:
        """Return the size that these output lines count as in rate and buffer limits: their length
        plus an overhead per line.
        """
        return len(self.text) + 1 + COST_A_LINE * (self.end - self.begin)

    def from_position(self, position: int) -> OutputChunk:
        """Return the part of these output lines that starts at line number `position`."""
        if position <= self.begin:
            return self
        text = "\n".join(self.text.rsplit("\n", self.end - position)[1:])
        return OutputChunk(
            position, self.end, self.stream, self.number + position - self.begin, text
        )

    def joined_with(self, later: OutputChunk) -> OutputChunk:
        """Return these output lines with the lines of `later` appended.  `later` must directly
        follow them in the same stream.
        """
        return OutputChunk(
            self.begin, later.end, self.stream, self.number, f"{self.text}\n{later.text}"
        )


class RecentOutput:
    """Buffers a node's latest output in memory.

    Each stream has its own limit, so a flood on one does not push out an error on the other.
    """

    def __init__(self) -> None:
        self.counts = {"stdout": 0, "stderr": 0}
        """The number of lines that each stream has had so far."""
        self.whole_from = 0
        """The line position after the last line that was dropped from the buffer.  All later lines
        are still there.
        """
        self._end = 0
        self._pieces: dict[str, deque[OutputChunk]] = defaultdict(deque)
        self._bytes: dict[str, int] = defaultdict(int)

    def add(self, stream: str, text: str) -> OutputChunk:
        """Buffer lines that the node has printed, and return them with their line positions.
        `text` has no final newline.
        """
        pieces, lines = self._pieces[stream], text.count("\n") + 1
        new = OutputChunk(self._end, self._end + lines, stream, self.counts[stream] + 1, text)
        self._end += lines
        self.counts[stream] += lines
        self._bytes[stream] += len(text) + 1
        if pieces and pieces[-1].end == new.begin and len(pieces[-1].text) < PIECE_BYTES:
            pieces[-1] = pieces[-1].joined_with(new)
        else:
            pieces.append(new)
            self._drop_excess_output(stream, KEPT_BYTES)
        return new

    def drop_oldest_lines(self) -> None:
        """Drop the oldest lines of the node's buffered output, so that the rest can be sent
        quickly.
        """
        for stream in self._pieces:
            self._drop_excess_output(stream, 0)

    def _drop_excess_output(self, stream: str, kept_bytes: int) -> None:
        """Drop the stream's oldest buffered lines until the buffer is within its limits."""
        pieces = self._pieces[stream]
        while len(pieces) > 1:
            rest = self._bytes[stream] - len(pieces[0].text) - 1
            cost = rest + COST_A_LINE * (self.counts[stream] - pieces[1].number + 1)
            if (rest < kept_bytes or cost < KEPT_COST) and len(pieces) <= PIECES_MAX:
                return
            self.whole_from = max(self.whole_from, pieces.popleft().end)
            self._bytes[stream] = rest

    def next_chunk(self, position: int) -> OutputChunk | None:
        """Return the oldest buffered lines at or after `position`, or None if there are none."""
        candidates = []
        for pieces in self._pieces.values():
            if pieces[-1].end > position:
                index = max(0, bisect(pieces, (position + 1,)) - 1)
                candidates.append(pieces[index + (pieces[index].end <= position)])
        return min(candidates).from_position(position) if candidates else None


class OutputRateLimiter:
    """Limits the rate at which a node's output is sent, with a token bucket.  A large send may
    overdraw the bucket, which delays the next send.
    """

    def __init__(self, burst: float, rate: float = COST_A_SECOND) -> None:
        self.free_at = -float("inf")
        """The earliest time at which the rate limit allows more data to be sent."""
        self._burst, self._rate = burst, rate

    def record_sent_output(self, cost: float, now: float) -> None:
        """Count output of size `cost`, sent at the time `now`, against this rate limit."""
        self.free_at = max(self.free_at, now - self._burst / self._rate) + cost / self._rate

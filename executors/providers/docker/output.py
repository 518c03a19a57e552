"""Reads a container's log: the node's lines, and what its first process says between them.

The engine keeps the log, so the node never waits for us, and a new connection can read on.
"""

import re
import threading
from collections import Counter, deque
from contextlib import suppress
from datetime import datetime
from functools import partial
from http.client import HTTPException
from time import monotonic

from cluster_reconciler.executors.node.command import LAST_LINES
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.streams import ESCAPE, READ_BYTES, Lines, Mask
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError, Stream
from cluster_reconciler.executors.providers.docker.connection import ANSWER_S, Connection
from cluster_reconciler.executors.providers.docker.engine import Engine, Frames, Json, send
from cluster_reconciler.executors.providers.docker.scripts import MARK

LINES_A_SECOND = 2000
TAIL = 100
"""With so many lines reading begins again after too much output, or at a node that ran before."""

_STREAMS = {1: Stream.STDOUT, 2: Stream.STDERR}
_TOLD = re.compile(re.escape(MARK.encode()) + rb"(verifying|running|killed|ended (\S+) (\d+))\n")


class Output:
    """The output of one node.  It is read in a thread of its own."""

    def __init__(
        self, engine: Engine, container: Json, spec: Spec, context: BootstrapContext
    ) -> None:
        self._engine, self._container, self._context = engine, container["Id"], context
        self._since = _start_of(container["State"])
        """What is older is from an earlier session."""
        self._awaited = spec["ready"]["output"].encode() if spec["ready"] else b""
        self.has_printed = not self._awaited
        """Whether the text of `ready.output` was seen."""
        self.end: tuple[str, int] | None = None
        """The stage or cause, and the exit code."""
        self.has_ended = threading.Event()
        self.was_killed = False
        self.numbers: Counter[Stream] = Counter()
        self.last: dict[Stream, deque[str]] = {one: deque(maxlen=LAST_LINES) for one in Stream}
        self._stages = dict.fromkeys(Stream, b"")
        self._lines = {stream: Lines(Mask(spec["secrets"])) for stream in Stream}
        for stream, lines in self._lines.items():
            lines.whole.append(partial(self._show, stream))
        self._read_to = dict.fromkeys(Stream, (b"", 0))
        """The time of the last frame, and how many frames had that time."""
        self._second, self._shown, self._gap = 0, 0, ""
        self._skips = False
        self._connection: Connection | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="docker-output", daemon=True)

    def follow(self, *, was_ready: bool) -> None:
        """Begin, or go on with a new connection."""
        if self._thread.ident is None:
            self._skips = was_ready
            self.has_printed |= was_ready
            self._thread.start()
        elif connection := self._connection:
            connection.cut()

    def begin(self) -> None:
        """Begin, unless that was done."""
        if self._thread.ident is None:
            self.follow(was_ready=False)

    def stop(self, seconds: float = ANSWER_S) -> None:
        """Read no more.  Waits so long for the thread."""
        self._stop.set()
        if connection := self._connection:
            connection.cut()
        if self._thread.is_alive():
            self._thread.join(seconds)

    def finish(self) -> None:
        """Read what is there now, and stop."""
        self.stop()
        if not self._thread.is_alive():
            if self._read(follow=False):
                self._read(follow=False)
            for lines in self._lines.values():
                lines.end()

    def _run(self) -> None:
        self._read(follow=True)
        while not self._stop.wait(1.0):
            self._read(follow=True)

    def _read(self, *, follow: bool) -> bool:
        """Read until the connection ends.  True if it was ended because of too much output."""
        with (
            suppress(ProviderError, OSError, HTTPException, ValueError),
            self._engine.connection() as connection,
        ):
            self._connection = connection
            if follow and self._stop.is_set():
                return False
            request, seconds = self._request(follow=follow), None if follow else ANSWER_S
            with send(connection, request, None, seconds) as response:
                frames, known = Frames(), dict(self._read_to)
                if self._skips:  # The frames that were counted are not sent again.
                    known = {stream: (stamp, 0) for stream, (stamp, _) in known.items()}
                self._skips, self._shown = False, 0
                while data := response.read1(READ_BYTES):
                    for number, frame in frames.feed(data):
                        self._take(_STREAMS.get(number), frame, known)
                    if self._shown > LINES_A_SECOND and (self.has_printed or not follow):
                        self._skips = True
                        return True
        return False

    def _request(self, *, follow: bool) -> str:
        since = self._since
        if stamp := max(self._read_to.values())[0]:
            # A second earlier, because the two streams are not in the order of their times.
            since = max(since, int(_seconds(stamp.decode())) - 1)
        query = f"stdout=1&stderr=1&timestamps=1&follow={follow:d}&since={since:.6f}"
        return f"GET /containers/{self._container}/logs?{query}" + f"&tail={TAIL}" * self._skips

    def _take(
        self, stream: Stream | None, frame: bytes, known: dict[Stream, tuple[bytes, int]]
    ) -> None:
        if stream is None:
            return
        stamp, _, data = frame.partition(b" ")
        told = _TOLD.search(data)
        if told and told[2]:
            self.end = told[2].decode(errors="replace"), int(told[3])
        until, count = known[stream]
        if stamp < until or (stamp == until and count):
            known[stream] = until, count - (stamp == until)
            return
        known[stream] = b"", 0
        latest, count = self._read_to[stream]
        self._read_to[stream] = stamp, count + 1 if stamp == latest else 1
        data = data[: told.start()] if told else data
        if not self.has_printed and self._stages[stream] != b"verifying":
            plain = re.sub(ESCAPE.encode(), b"", data)
            self.has_printed = self._awaited in data or self._awaited in plain
        self._lines[stream].feed(data)
        if told:
            self._lines[stream].end()
            self._note(stream, told[1].split()[0])

    def _note(self, stream: Stream, word: bytes) -> None:
        if word == b"killed":
            self.was_killed = True
            return
        self._stages[stream] = word
        if word != b"ended":
            self.last[stream].clear()
        elif set(self._stages.values()) == {word}:
            self.has_ended.set()

    def _show(self, stream: Stream, lines: str) -> None:
        if self._second != (second := int(monotonic())):
            self._second, self._shown = second, 0
        for line in lines.split("\n"):
            if line.strip() and self._stages[stream] != b"ended":
                self.last[stream].append(line)
            self._shown += 1
            if self._shown > LINES_A_SECOND:
                self._gap = "[some lines are not shown; see `docker logs`] "
                continue
            self.numbers[stream] += 1
            self._context.output(stream, self.numbers[stream], self._gap + line)
            self._gap = ""


def _seconds(stamp: str) -> float:
    return datetime.fromisoformat(stamp).timestamp()


def _start_of(state: Json) -> float:
    """Zero unless the container was started again: its first lines may be older than its start."""
    started = _seconds(state["StartedAt"])
    return started if 0 < _seconds(state["FinishedAt"]) < started and state["Running"] else 0.0

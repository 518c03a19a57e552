"""Keeps a run's events and its nodes' output in its folder, and reads the output back."""

import re
import shutil
import threading
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.reports import LogLine, RunEvent
from cluster_reconciler.actors.control.segments import Cursor, append, parts

EVENTS_PART, OUTPUT_PART = 1024 * 1024, 256 * 1024
ATTEMPTS_MAX = 3
REMOVED_MAX = 100
"""For how many removed nodes the output is kept."""
PENDING_MAX = 1000
TEXT_MAX = 16 * 1024

_OUTPUT = re.compile(r"(stdout|stderr)\[(-?\d+)\] (.*)", re.DOTALL)
_STREAMS = ("stdout", "stderr")


class _Line(Struct, frozen=True, array_like=True):
    at: datetime
    attempt: int
    is_error: bool
    numbers: tuple[int, int]
    """Of both streams, because the last line of the quieter one may be overwritten."""
    text: str


def output_folder(run: Path, node: str) -> Path:
    """A node's name may be long, and may have any character."""
    is_plain = re.fullmatch(r"\w[\w.-]{0,99}", node, re.ASCII)
    return run / "output" / (node if is_plain else sha256(ascii(node).encode()).hexdigest())


def _writable(text: str) -> str:
    return text[:TEXT_MAX].encode(errors="backslashreplace").decode()


class _Position(Struct):
    """How far the output of an attempt is kept."""

    earlier: tuple[int, int]
    """By an earlier process.  A takeover sends these lines again."""
    numbers: list[int]


class Journal:
    """Safe for threads.  What cannot be written is lost, and `fault` says why."""

    def __init__(self, folder: Path) -> None:
        self.fault: str | None = None
        self._folder = folder
        self._lock = threading.RLock()
        self._events: list[bytes] = []
        self._output: dict[tuple[str, int], list[bytes]] = {}
        self._pending = 0
        self._positions: dict[str, dict[int, _Position]] = {}

    def add(self, event: RunEvent) -> None:
        """It is written by `flush`, or when many wait."""
        text = _writable(event.text)
        with self._lock:
            if event.kind != "output":
                kept = replace(event, text=text, details=_writable(event.details))
                self._events.append(msgspec.json.encode(kept))
            if event.node is not None and event.attempt is not None:
                if event.kind in {"inserted", "restarted"}:
                    self._output.setdefault((event.node, event.attempt), [])
                elif event.kind == "output" and (line := _OUTPUT.match(text)):
                    self._add_line(event.at, event.node, event.attempt, line)
            self._pending += 1
            if self._pending >= PENDING_MAX:
                self.flush()

    def _add_line(self, at: datetime, node: str, attempt: int, line: re.Match[str]) -> None:
        is_error, number = line[1] == "stderr", int(line[2])
        position = self._position(node, attempt)
        if 0 < number <= position.earlier[is_error]:
            return
        numbers, texts = position.numbers, {number: line[3]}
        if (missing := number - numbers[is_error] - 1) > 0:
            texts = {number - 1: f"[lines that were not kept: {missing}]"} | texts
        for each, text in texts.items():
            numbers[is_error] = each if each > 0 else numbers[is_error]
            kept = _Line(at, attempt, is_error, (numbers[0], numbers[1]), text)
            self._output.setdefault((node, attempt), []).append(msgspec.json.encode(kept))

    def _position(self, node: str, attempt: int) -> _Position:
        if node not in self._positions:
            lines = Cursor(output_folder(self._folder, node), _Line).read()
            last = {line.attempt: line.numbers for line in lines}
            self._positions[node] = {one: _Position(last[one], [*last[one]]) for one in last}
        known = self._positions[node]
        if attempt not in known:
            if len(known) >= ATTEMPTS_MAX:
                del known[min(known)]
            known[attempt] = _Position((0, 0), [0, 0])
        return known[attempt]

    def flush(self) -> None:
        """Write what was added."""
        with self._lock:
            events, output = self._events, self._output
            self._events, self._output, self._pending = [], {}, 0
            if not events and not output:
                return
            try:
                if events:
                    append(self._folder / "events", 0, events, EVENTS_PART)
                (self._folder / "output").mkdir(0o700, exist_ok=True)
                for (node, attempt), lines in output.items():
                    folder = output_folder(self._folder, node)
                    append(folder, attempt, lines, OUTPUT_PART, ATTEMPTS_MAX)
                self.fault = None
            except OSError as error:
                self.fault = f"{self._folder}: {error.strerror}; `logs` and `events` miss lines"

    def prune(self, nodes: Collection[str]) -> None:
        """Keep the output of these nodes, and of the latest others."""
        with self._lock, suppress(OSError):
            self._positions = {n: known for n, known in self._positions.items() if n in nodes}
            others = {*(self._folder / "output").iterdir()}
            others -= {output_folder(self._folder, node) for node in nodes}
            for folder in sorted(others, key=lambda path: path.stat().st_mtime)[:-REMOVED_MAX]:
                shutil.rmtree(folder)


class OutputReader:
    """Reads the kept output of nodes, each line once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cursors: dict[str, Cursor[_Line]] = {}

    def attempts(self, node: str) -> list[int]:
        """Those that are kept, oldest first."""
        return sorted({attempt for attempt, _ in parts(output_folder(self._folder, node))})

    def read(self, node: str) -> list[LogLine]:
        """The node's lines since the last call, of all attempts."""
        if node not in self._cursors:
            self._cursors[node] = Cursor(output_folder(self._folder, node), _Line)
        return [
            LogLine(x.at, node, x.attempt, _STREAMS[x.is_error], x.numbers[x.is_error], x.text)
            for x in self._cursors[node].read()
        ]


def by_time(lines: Iterable[LogLine]) -> list[LogLine]:
    """Merge the lines of several nodes."""
    return sorted(lines, key=lambda line: line.at)

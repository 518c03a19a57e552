"""Keeps a run's events and its nodes' output in its folder, and reads them back.

Output is stored with its line numbers.  So the reader can say how many lines are missing, wherever
they were lost: at the node, in memory, on a full disk, or by rotation.  The numbers go on when a
command restarts on its machine, so the times of these restarts are stored beside the output.
"""

import heapq
import os
import shutil
import threading
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.entries import LogLine, RunEvent
from cluster_reconciler.actors.results.logs.segments import (
    RotatedLogReader,
    append_to_rotated_log,
    append_with_rotation,
    list_rotated_log_files,
)
from cluster_reconciler.actors.results.records.logs import log_folder_name
from cluster_reconciler.executors.node.keeper.recent_output import (
    COST_A_LINE,
    KEPT_BYTES,
    PIECE_BYTES,
    REDRAWN,
    RENUMBERED,
)
from cluster_reconciler.executors.node.keeper.spool import FIRST_PARTS, PART_COST, SPOOL_COST
from cluster_reconciler.executors.support.locks import held
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.uncoded import is_old_dropped_lines_marker
lazy from cluster_reconciler.actors.reports.events import ClusterEvent

EVENTS_PART = 1024 * 1024
OUTPUT_PART = KEPT_BYTES
"""The size at which a service's output file is rotated, counted in bytes that the node printed."""
FREE_MIN = 1024**3
"""If fewer bytes than this are free on disk, less of each job's log is kept, so that the run's
state can still be saved.

On a small disk, the threshold is a tenth of its size.
"""
LIVES_PART = 64 * 1024
ATTEMPTS_MAX, JOB_ATTEMPTS_MAX = 3, 20
"""The number of a service node's latest attempts whose logs are kept.  An attempt is the node's
time on one machine.

Jobs have a higher limit, `JOB_ATTEMPTS_MAX`, because all attempts of a job log the same piece of
work.
"""
REMOVED_MAX = 100
"""The number of removed nodes whose output is kept."""
PENDING_MAX = 1000
BLOCKS_MAX = 50_000
"""The most blocks of unwritten output that are held in memory for one attempt."""
TEXT_MAX, LINE_MAX = 16 * 1024, 64 * 1024
BLOCK_TIME = timedelta(milliseconds=10)
"""Lines that come within this time are stored together, with the time of the first."""

UNREAD = "[any output after the reconciler's end is only in the node's own log files]"

_LIVES = "lives"
_STREAMS = ("stdout", "stderr")


class _OutputRecord(Struct, frozen=True, array_like=True):
    """A stored block of consecutive output lines from one stream."""

    at: datetime
    attempt: int
    is_error: bool
    numbers: tuple[int, int]
    """The line numbers that stdout and stderr have reached at the end of this block of output.

    Every block stores both, so that neither count is lost when old log files are deleted.
    """
    text: str
    count: int | None = None
    """The number of output lines in this block.

    The value 0 means one line that has no line number.  None means one line that version 0.2.0
    stored.
    """


class _LogLimit(Struct, frozen=True):
    """Limits on how much of a node's output is kept on disk.

    Each attempt (a node's time on one machine) has its own log, and `attempts` is how many logs to
    keep.  A log is split into files of `part_size` bytes.  The first `first_parts` files and the
    last two are kept, and those in between are deleted.
    """

    part_size: int
    first_parts: int = 0
    line_cost: int = 0
    attempts: int = ATTEMPTS_MAX

    def size_of(self, record: _OutputRecord) -> int:
        """Return how many bytes a block of output counts towards the log's size limit."""
        return len(record.text.encode()) + 1 + self.line_cost * (record.count or 0)


class _Restart(Struct, frozen=True, array_like=True):
    """Records when a node's command restarted on the same machine, so that its log can be split
    there.

    `life` counts the restarts on that machine so far.
    """

    attempt: int
    at: datetime
    life: int


def node_log_folder(run: Path, node: str) -> Path:
    """Return the folder that stores what this node has printed."""
    return run.joinpath("output", log_folder_name(node))


def _truncate(text: str, length: int) -> str:
    if len(text) <= length:
        return text
    return f"{text[:length]} [characters that were not kept: {len(text) - length}]"


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


class _UnwrittenLineBlock(Struct):
    """A buffer of consecutive lines from a node's stdout or stderr that are not on disk yet.

    `first` is the line number that the provider gave to the first line.
    """

    at: datetime
    is_error: bool
    first: int
    other: int
    """The line number that stderr had reached if this block is from stdout, and vice versa.  The
    log stores both streams' numbers with each block, so that readers can count missing lines.
    """
    lines: list[str]
    size: int = 0


class _OutputBuffer:
    """The lines that a node has printed in one attempt and that are not yet written to disk.

    The buffer is bounded, so the oldest lines are dropped if the disk cannot keep up.
    """

    def __init__(self) -> None:
        self.blocks: deque[_UnwrittenLineBlock] = deque()
        self.is_renumbered = False
        self._open: _UnwrittenLineBlock | None = None
        self._numbers, self._size = [0, 0], 0

    def add(self, at: datetime, is_error: bool, number: int, line: str) -> None:
        """Buffer one line that the node has printed, and drop the oldest lines if necessary.

        `is_error` is true for stderr, and `number` is the line's number in that stream.
        """
        block = self._open
        stands_alone = number <= 0 or "\n" in line
        if (
            block is None
            or stands_alone
            or (is_error, number) != (block.is_error, block.first + len(block.lines))
            or block.size >= PIECE_BYTES
            or at - block.at > BLOCK_TIME
        ):
            while self._size > SPOOL_COST or len(self.blocks) >= BLOCKS_MAX:
                self._size -= self.blocks.popleft().size
            block = _UnwrittenLineBlock(at, is_error, number, self._numbers[not is_error], [])
            self.blocks.append(block)
            self._open = None if stands_alone else block
            self.is_renumbered |= (number, line) == (0, RENUMBERED)
        block.lines.append(line)
        block.size += len(line) + 1
        self._size += len(line) + 1
        self._numbers[is_error] = number


class _LogWritePosition(Struct):
    """Tracks how many of a node's stdout and stderr lines have been written to its current log."""

    earlier: tuple[int, int] = (0, 0)
    """The last stdout and stderr line numbers that a previous reconciler wrote to the log.

    A new reconciler receives those lines from the node again, and skips them.
    """
    numbers: tuple[int, int] = (0, 0)
    part: int = 0
    filled: int = 0
    added: tuple[int, int] = (0, 0)
    """The offsets to add to the provider's line numbers after its numbering has restarted."""

    def make_log_records(self, attempt: int, unwritten: _OutputBuffer) -> Iterator[_OutputRecord]:
        """Convert the buffered lines in `unwritten` to records for the node's log file.

        This object tracks how many lines of stdout and stderr the log already has.  Those lines are
        skipped if they arrive again, and the counts are updated as records are yielded.
        """
        if unwritten.is_renumbered:
            self.added = self.numbers
        for block in unwritten.blocks:
            is_error, lines, numbers, count = block.is_error, block.lines, [*self.numbers], 0
            if block.first > 0:
                first = block.first + self.added[is_error]
                numbers[is_error] = first + len(lines) - 1
                lines = lines[max(0, self.earlier[is_error] + 1 - first) :]
                count = len(lines)
            if lines:
                numbers[not is_error] = max(
                    numbers[not is_error], block.other + self.added[not is_error]
                )
                self.numbers, text = (numbers[0], numbers[1]), _escape_surrogates("\n".join(lines))
                yield _OutputRecord(block.at, attempt, is_error, self.numbers, text, count)


class Journal:
    """Writes a run's events and its nodes' output to the run's folder.

    It is thread-safe.  Data that the disk refuses is lost, and `fault` says why.  After any other
    exception, the next flush writes the data.
    """

    def __init__(
        self,
        folder: Path,
        catch_up: Callable[[], None] = lambda: None,
        is_job: Callable[[str], bool] = lambda _node: False,
    ) -> None:
        """Create a journal that writes a run's events and its nodes' output to files in `folder`.

        The journal calls `catch_up()` before each flush, which gives its owner a chance to `add`
        pending events.  It calls `is_job(node_name)` to tell jobs from other nodes.
        """
        self._is_job = is_job
        self.fault: str | None = None
        self._folder, self._catch_up = folder, catch_up
        self._output_root = str(folder / "output")
        self._lock = threading.Lock()
        """Guards the in-memory buffers.  It is never held during disk access."""
        self._events: list[RunEvent] = []
        self._output: dict[tuple[str, int], _OutputBuffer] = defaultdict(_OutputBuffer)
        self._taken: dict[tuple[str, int], _OutputBuffer] | None = None
        """The output that a flush is writing, or has left behind because of an exception."""
        self._flushing, self._writing = threading.Lock(), threading.Lock()
        self._lost_events = 0
        self._unsaved: dict[tuple[str, int], list[_OutputRecord]] = {}
        """The blocks that are still to be written.  After a disk's error, only the last one of each
        log is kept, because without it no reader would notice that the end of the log is missing.
        """
        self._positions: dict[str, dict[int, _LogWritePosition]] = {}
        self._lives: dict[str, tuple[int, int]] = {}
        """Maps each node whose command has restarted on the same machine to its attempt number and
        the number of restarts in that attempt.
        """

    def add(self, event: RunEvent, *, may_wait: bool = True) -> None:
        """Buffer an event until the next `flush`, or until the buffer is full.

        Only with `may_wait` is a full buffer written at once.  Use `add_output` for lines that a
        node has printed.
        """
        both = event.text + event.details
        if len(both) > TEXT_MAX or not both.isascii():
            text, details = (
                _escape_surrogates(_truncate(part, TEXT_MAX))
                for part in (event.text, event.details)
            )
            event = replace(event, text=text, details=details)
        with self._lock:
            self._events.append(event)
        if may_wait and len(self._events) >= PENDING_MAX:
            self._write_events_and_output({})

    def add_output(self, event: ClusterEvent) -> None:
        """Buffer a line of output until the next `flush`.  This never waits for the disk."""
        if event.node is None or event.attempt is None or (line := event.line) is None:
            return
        # Do not store a notice of lost lines, because readers detect gaps from line numbers.
        if event.step is Step.GAP:
            return
        line = _truncate(line, LINE_MAX)
        if event.step is Step.REDRAWN:
            line += REDRAWN
        with self._lock:
            self._output[event.node, event.attempt].add(
                event.at, event.stream == "stderr", event.line_number or 0, line
            )

    def flush(self, seconds: float = 0.0) -> None:
        """Write the buffered events to disk, and then the nodes' buffered output.

        The order matters when a node's command has restarted.  A reader that saw the new output
        before the restart event would attribute it to the old process.

        Raises TimeoutError if another flush is still running after `seconds`.
        """
        with held(self._flushing, seconds):
            if self._taken is not None:
                self._catch_up()
                self._write_events_and_output(self._taken)
            with self._lock:
                self._taken, self._output = self._output, defaultdict(_OutputBuffer)
            self._catch_up()
            self._write_events_and_output(self._taken)
            self._taken = None

    def nodes_with_unwritten_output(self) -> list[str]:
        """Return the nodes that have printed lines which are not on disk."""
        unsaved = (key for key, records in self._unsaved.copy().items() if records)
        return sorted({node for node, _ in (*self._output, *(self._taken or ()), *unsaved)})

    def _write_events_and_output(self, output: dict[tuple[str, int], _OutputBuffer]) -> None:
        """Write the buffered events, and then the nodes' printed lines in `output`, to disk.

        `output` is keyed by (node, attempt), and is emptied.  `fault` describes a failed write.
        """
        with self._writing:
            # Build all records before writing any, because building them advances the line numbers.
            # If a write then fails, readers see a gap in the numbers and report the lost lines.
            for (node, attempt), unwritten in [*output.items()]:
                records = self._log_position_of(node, attempt).make_log_records(attempt, unwritten)
                self._unsaved.setdefault((node, attempt), []).extend(records)
                del output[node, attempt]
            with self._lock:
                events, self._events = self._events, []
            for event in events:
                begins = event.kind in {"inserted", "restarted"}
                if begins and event.node is not None and event.attempt is not None:
                    self._unsaved.setdefault((event.node, event.attempt), [])
            if not (events or self._unsaved):
                return
            try:
                if events:
                    self._write_events(events)
                (self._folder / "output").mkdir(0o700, exist_ok=True)
                for event in events:
                    if event.kind == "restarted" and event.same_machine:
                        self._store_restart_time(event)
                of_jobs = self._job_log_limit()
                for (node, attempt), new in [*self._unsaved.items()]:
                    self._write_output(node, attempt, new, self._log_limit_for(node, of_jobs))
                    del self._unsaved[node, attempt]
                self.fault = None
            except OSError as error:
                self._unsaved = {key: new[-1:] for key, new in self._unsaved.items()}
                self.fault = f"{self._folder}: {error.strerror}; `logs` and `events` miss lines"

    def _write_events(self, events: list[RunEvent]) -> None:
        text = f"up to {self._lost_events} events could not be written"
        note = [RunEvent(events[0].at, "dropped", None, None, text)] if self._lost_events else []
        self._lost_events += len(events)
        lines = [*map(msgspec.json.encode, note + events)]
        try:
            append_with_rotation(self._folder / "events", 0, lines, EVENTS_PART)
        except BaseException as error:
            if not isinstance(error, OSError) and len(events) < PENDING_MAX:
                self._lost_events -= len(events)
                with self._lock:
                    self._events[:0] = events
            raise
        self._lost_events = 0

    def _store_restart_time(self, event: RunEvent) -> None:
        """Store when a node's command restarted on its machine, to split the log there."""
        node = event.node
        if node is None or (attempt := event.attempt) is None:
            return
        folder = node_log_folder(self._folder, node)
        if node not in self._lives:
            earlier = RotatedLogReader(folder / _LIVES, _Restart).read()[-1:]
            self._lives[node] = (earlier[0].attempt, earlier[0].life) if earlier else (attempt, 0)
        life = self._lives[node][1] + 1 if self._lives[node][0] == attempt else 1
        self._lives[node] = attempt, life
        folder.mkdir(0o700, exist_ok=True)
        line = msgspec.json.encode(_Restart(attempt, event.at, life))
        append_with_rotation(folder / _LIVES, 0, [line], LIVES_PART)

    def _write_output(
        self, node: str, attempt: int, records: list[_OutputRecord], limit: _LogLimit
    ) -> None:
        folder = self._log_folder_of(node)
        position = self._log_position_of(node, attempt)
        lines: list[bytes] = []
        filled = position.filled
        for record in [*records]:
            if filled >= limit.part_size:
                append_to_rotated_log(
                    folder, attempt, position.part, lines, limit.attempts, limit.first_parts
                )
                del records[: len(lines)]
                position.part += 1
                lines, filled, position.filled = [], 0, 0
            lines.append(msgspec.json.encode(record))
            filled += limit.size_of(record)
        append_to_rotated_log(
            folder, attempt, position.part, lines, limit.attempts, limit.first_parts
        )
        position.filled = filled

    def _log_folder_of(self, node: str) -> str:
        """Return the node's `node_log_folder` as text, which is far cheaper than a `Path`."""
        return f"{self._output_root}/{log_folder_name(node)}"

    def _log_limit_for(self, node: str, of_jobs: _LogLimit) -> _LogLimit:
        """Return how much of the node's log to keep: `of_jobs` for a job, or a service's limit."""
        return of_jobs if self._is_job(node) else _LogLimit(OUTPUT_PART)

    def _job_log_limit(self) -> _LogLimit:
        """Return how much of each job's log to keep, which is less if the disk is nearly full."""
        with suppress(OSError):
            disk = shutil.disk_usage(self._folder)
            if disk.free < min(FREE_MIN, disk.total // 10):
                return _LogLimit(OUTPUT_PART, first_parts=1, attempts=JOB_ATTEMPTS_MAX)
        return _LogLimit(PART_COST, FIRST_PARTS, COST_A_LINE, JOB_ATTEMPTS_MAX)

    def _log_position_of(self, node: str, attempt: int) -> _LogWritePosition:
        """Return how much of the attempt's log has been written."""
        if node not in self._positions:
            self._positions[node] = self._read_log_write_positions(node)
        known = self._positions[node]
        if attempt not in known:
            if len(known) > ATTEMPTS_MAX:
                del known[min(known)]
            known[attempt] = _LogWritePosition()
        return known[attempt]

    def _read_log_write_positions(self, node: str) -> dict[int, _LogWritePosition]:
        """Read from the node's log files how much of each attempt's output they hold."""
        positions: dict[int, _LogWritePosition] = {}
        if not os.path.exists(folder := self._log_folder_of(node)):
            return positions
        size_of = self._log_limit_for(node, self._job_log_limit()).size_of
        for part, _, kept in _log_reader_of_last_attempts(Path(folder)).read_batches():
            last = kept[-1]
            before = positions.get(kept[-1].attempt)
            filled = sum(map(size_of, kept), before.filled if before and before.part == part else 0)
            positions[last.attempt] = _LogWritePosition(last.numbers, last.numbers, part, filled)
        return positions

    def delete_removed_node_logs(self, nodes: Collection[str]) -> None:
        """Delete the logs of nodes that are no longer part of the run.

        `nodes` lists the nodes that still are.  Of the other logs, the newest `REMOVED_MAX` are
        kept.
        """
        with self._writing, suppress(OSError):
            self._positions = {n: known for n, known in self._positions.items() if n in nodes}
            # Subtract sets of names, which is faster than comparing `Path` objects.  Speed matters
            # because status requests wait until this method returns.
            root = self._folder / "output"
            others = [root / name for name in {*os.listdir(root)} - {*map(log_folder_name, nodes)}]
            for folder in sorted(others, key=lambda path: path.stat().st_mtime)[:-REMOVED_MAX]:
                shutil.rmtree(folder)


def _log_reader_of_last_attempts(folder: Path) -> RotatedLogReader[_OutputRecord]:
    """Return a reader of a node's log folder that skips all but the last few attempts."""
    attempts = sorted({attempt for attempt, _ in list_rotated_log_files(folder)})
    return RotatedLogReader(folder, _OutputRecord, min(attempts[-ATTEMPTS_MAX:], default=0))


class Bookmark(Struct):
    """Says how far a node's log has been read, so that another process can continue."""

    offsets: dict[tuple[int, int], int] = {}
    read_to: dict[tuple[str, int], tuple[int, int]] = {}


class OutputReader:
    """Reads the stored output of nodes, each line once, and inserts a note where lines are
    missing.
    """

    def __init__(self, folder: Path, find: Callable[[], Path] | None = None) -> None:
        """Read from the run's `folder`.  `find` locates that folder after it has been archived."""
        self.folder, self._find = folder, find
        self.elsewhere: dict[str, Path] = {}
        """The folder of each node whose log is not in `folder`."""
        self._cursors: dict[str, RotatedLogReader[_OutputRecord]] = {}
        self._read_to: dict[tuple[str, int], tuple[int, int]] = {}
        self._restarts: dict[str, tuple[RotatedLogReader[_Restart], dict[int, list[_Restart]]]] = {}

    def _log_folder_of(self, node: str) -> Path:
        """Return the folder that holds the node's log files."""
        return self.elsewhere.get(node) or node_log_folder(self.folder, node)

    def attempts(self, node: str) -> list[int]:
        """Return the node's attempts that have stored output, oldest first."""
        return sorted({attempt for attempt, _ in list_rotated_log_files(self._log_folder_of(node))})

    def command_starts(self, node: str) -> list[tuple[int, int]]:
        """List every start of the node's command, oldest first, as (attempt id, restart number).

        The attempt id changes when the node gets a new machine.  The restart number is 0 for the
        first start in each attempt.
        """
        restarts = self._restarts_of(node)
        return [
            (attempt, life)
            for attempt in self.attempts(node)
            for life in (0, *(restart.life for restart in restarts.get(attempt, ())))
        ]

    def _restarts_of(self, node: str) -> dict[int, list[_Restart]]:
        """Return, for each attempt, when the node's command restarted on the same machine."""
        folder = self._log_folder_of(node) / _LIVES
        if node not in self._restarts:
            self._restarts[node] = RotatedLogReader(folder, _Restart), {}
        cursor, known = self._restarts[node]
        cursor.folder = folder
        for restart in cursor.read():
            known.setdefault(restart.attempt, []).append(restart)
        return known

    def begin_at_attempt(self, node: str, attempt: int) -> None:
        """Read the node's output from this attempt onward, instead of only its latest three
        attempts.

        Call it before the first read.
        """
        self._cursors[node] = RotatedLogReader(self._log_folder_of(node), _OutputRecord, attempt)

    def read(self, node: str) -> list[LogLine]:
        """Return the lines that the node has printed since the last read."""
        return [*self.stream(node)]

    def stream(self, node: str) -> Iterator[LogLine]:
        """Iterate over the node's lines since the last read, holding only a few in memory."""
        return _drop_overwritten_lines(self._read_stored_lines(node))

    def stream_from_bookmark(
        self, node: str, bookmark: Bookmark, last_attempt: int
    ) -> Iterator[LogLine]:
        """Iterate over the lines after `bookmark`, and then move the bookmark to their end.

        Each stored state of a progress bar is included, and ends with `REDRAWN`.
        """
        self.begin_at_attempt(node, 0)
        cursor, self._read_to = self._cursors[node], bookmark.read_to
        cursor.offsets, cursor.last_series = bookmark.offsets, last_attempt
        yield from self._read_stored_lines(node)
        bookmark.offsets = cursor.offsets

    def _read_stored_lines(self, node: str) -> Iterator[LogLine]:
        """Yield the node's unread log lines, including the overwritten states of progress bars."""

        def find_folder() -> Path:
            """Locate the node's log folder again, because the run may have been archived."""
            self.folder = self._find() if self._find else self.folder
            return self._log_folder_of(node)

        folder = self._log_folder_of(node)
        if node not in self._cursors:
            self._cursors[node] = _log_reader_of_last_attempts(folder)
        self._cursors[node].folder = folder
        for _, _, records in self._cursors[node].read_batches(find_folder):
            restarts = self._restarts_of(node)
            for record in records:
                attempt_restarts = restarts.get(record.attempt, [])
                before = bisect_right(attempt_restarts, record.at, key=lambda restart: restart.at)
                yield from self._lines_of_record(
                    node, record, attempt_restarts[before - 1].life if before else 0
                )

    def _lines_of_record(self, node: str, record: _OutputRecord, life: int) -> Iterator[LogLine]:
        """Yield the lines of a stored block, after a note on any lines that are missing."""
        if record.count is None and is_old_dropped_lines_marker(record.text):
            # Skip the "lines that were not kept" marker that version 0.2.0 stored.  The code below
            # finds the same gap from the next record's line numbers.
            return
        at, attempt, is_error = record.at, record.attempt, record.is_error
        count = 1 if record.count is None else record.count
        before = [*record.numbers]
        before[is_error] -= count
        read_to = self._read_to.get((node, attempt), (0, 0))
        self._read_to[node, attempt] = record.numbers
        for stream, number, known in zip(_STREAMS, before, read_to, strict=True):
            if number > known:
                note = f"[lines that were not kept: {number - known}]"
                yield LogLine(at, node, attempt, stream, number, note, life, number - known)
        texts = record.text.split("\n") if count > 1 else [record.text]
        for number, text in enumerate(texts, record.numbers[is_error] - len(texts) + 1):
            yield LogLine(at, node, attempt, _STREAMS[is_error], number, text, life)


def _drop_overwritten_lines(lines: Iterable[LogLine]) -> Iterator[LogLine]:
    """Yield the log `lines`, but drop those that a terminal would have overwritten, such as old
    states of a progress bar.

    If a bar was never finished, its last state is yielded after the other output from that start of
    the command.
    """
    bars: dict[str, LogLine] = {}
    start = None
    for line in lines:
        if start != (line.attempt, line.life):
            start = line.attempt, line.life
            yield from bars.values()
            bars.clear()
        bars.pop(line.stream, None)
        if line.text.endswith(REDRAWN):
            bars[line.stream] = replace(line, text=line.text.removesuffix(REDRAWN))
        else:
            yield line
    yield from bars.values()


class EventReader:
    """Reads the stored events, each once, and inserts a `dropped` event where some are missing."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._cursor = RotatedLogReader(folder / "events", RunEvent)
        self._read_to = 0
        """The read position, in bytes since the run's first event."""

    def read(self) -> list[RunEvent]:
        """Return the events since the last call."""
        self._cursor.folder, new_events = self.folder / "events", []
        for part, size, events in self._cursor.read_batches():
            if (missing := part * EVENTS_PART - self._read_to) > 0:
                count = max(1, round(missing * len(events) / size))
                kib = -(-missing // 1024)
                text = f"earlier events that were not kept: about {count} ({kib} KiB)"
                new_events.append(RunEvent(events[0].at, "dropped", None, None, text))
            self._read_to = part * EVENTS_PART + size
            new_events += events
        return new_events


def merge_by_time(streams: Iterable[Iterable[LogLine]]) -> Iterator[LogLine]:
    """Merge the lines of several nodes in time order."""
    return iter(heapq.merge(*streams, key=lambda line: line.at))

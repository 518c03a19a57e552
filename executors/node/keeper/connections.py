"""Manages the keeper's connections to reconcilers.  `node/protocol.py` defines the messages."""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import time
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import encode_json_line, output_report
from cluster_reconciler.executors.node.keeper.recent_output import (
    COST_A_SECOND,
    OutputChunk,
    OutputRateLimiter,
    RecentOutput,
)
from cluster_reconciler.executors.node.keeper.spool import SPOOL_COST, SpoolReader
from cluster_reconciler.executors.node.keeper.streams import LINE_BYTES_MAX
from cluster_reconciler.executors.node.loop import NEVER, Loop, PeriodicHeartbeat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable

    from cluster_reconciler.executors.node.protocol import DroppedLinesReport, KeeperHello, State

SOCKET = "sock"
"""The path of the Unix socket on which a node's supervisor (keeper) listens.  It is relative to the
node's folder, because a socket's path has at most 108 bytes.
"""
HELLO_S = 6.0
BEAT_MIN_S = 0.01
SOCKET_POLL_S = 1.0
"""The seconds between checks that a reconciler could still reconnect to this node.  It cannot if
the node's socket file was deleted.  The checks run only while no reconciler is connected.
"""
MESSAGE_BYTES_MAX = 64 * 1024
BACKLOG = {"t": "backlog"}
BURST_COST = 12 * 1024 * 1024
BURST_SPEED = 16
"""How many times faster than the normal rate limit a node may send its output for a short while.
An unlimited burst would fill the buffers on the way and delay other nodes' reports.
"""
FLUSH_S, BUSY_READER_S = 1.0, 10.0
"""The seconds that a node's supervisor waits, before it exits, for its last output to be read:
`FLUSH_S` after a requested stop, and `BUSY_READER_S` if the command ended by itself.
"""


def wake_on_input(descriptor: int) -> None:
    """Make the kernel send SIGCONT to this process when the descriptor has input or is closed.

    A request to stop the node is then handled even if somebody has suspended this process.
    """
    # Ignore errors, because only Linux supports F_SETSIG.
    with suppress(AttributeError, OSError):
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        if not flags & os.O_ASYNC:
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGCONT)
            fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_ASYNC)


class LineConnection:
    """A non-blocking connection that exchanges lines of JSON."""

    def __init__(
        self, loop: Loop, reads: int, writes: int, handle: Callable[[LineConnection, Any], None]
    ) -> None:
        self.is_open = True
        self.silence = HELLO_S
        """The seconds without input after which the connection is closed."""
        self.was_silent = False
        self.line_max = MESSAGE_BYTES_MAX
        self.unsent = b""
        self._loop, self._reads, self._writes, self._handle = loop, reads, writes, handle
        self._unread = b""
        self._beat: PeriodicHeartbeat | None = None
        self._heard_at = time.monotonic()
        os.set_blocking(reads, False)
        os.set_blocking(writes, False)
        loop.watch(reads, self._read)
        loop.ticks.append(self._close_if_silent)

    def feed(self, data: bytes) -> None:
        """Handle each complete message in the received bytes.  Invalid input closes the
        connection."""
        self._heard_at = time.monotonic()
        *lines, self._unread = (self._unread + data).split(b"\n")
        try:
            for line in lines:
                if self.is_open and line:
                    self._handle(self, json.loads(line))
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            self.close()
        if len(self._unread) > self.line_max:
            self.close()

    def send(self, data: bytes = b"") -> None:
        """Write as much data as the connection accepts now, and buffer the rest."""
        if not self.is_open:
            return
        self.unsent += data
        try:
            self.unsent = self.unsent[os.write(self._writes, self.unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            # The write failed, but the peer's last message might still be unread.  Handle that
            # message before closing.
            self._read()
            self.close()
        if self.unsent:
            self._loop.watch(self._writes, self.send, select.POLLOUT)
        else:
            self._loop.forget(self._writes, select.POLLOUT)

    def start_heartbeat(self, seconds: float) -> None:
        """Start sending an empty line every `seconds`, so that the peer knows that this process is
        alive.
        """
        beat = PeriodicHeartbeat(self._writes, b"\n", max(BEAT_MIN_S, seconds), self.send)
        if self._beat is None:
            # Delay the first heartbeat, because the handshake has just shown that this process is
            # alive.  A very short job then sends no heartbeat at all.
            beat.at = time.monotonic() + beat.step
            self._loop.beats.append(self._heartbeat_if_idle)
        self._beat = beat
        wake_on_input(self._reads)

    def pause(self, is_paused: bool) -> None:
        """Pause or resume reading from the connection."""
        if is_paused:
            self._loop.forget(self._reads)
        else:
            self._loop.watch(self._reads, self._read)

    def refuse(self, reason: str) -> None:
        """Send a refusal with this reason, and close the connection."""
        self.send(encode_json_line({"t": "refused", "reason": reason}))
        self.close()

    def close(self) -> None:
        """Close the connection, if it is still open."""
        if self.is_open:
            self.is_open, self.unsent = False, b""
            self._loop.ticks.remove(self._close_if_silent)
            if self._beat is not None:
                self._loop.beats.remove(self._heartbeat_if_idle)
            self._loop.forget(self._reads)
            self._loop.forget(self._writes, select.POLLOUT)
            for descriptor in {self._reads, self._writes}:
                os.close(descriptor)

    def _read(self) -> None:
        """Read and handle the peer's pending messages.  Close the connection if it has ended."""
        try:
            data = os.read(self._reads, MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if data:
            self.feed(data)
        else:
            self.close()

    def _close_if_silent(self, now: float) -> float:
        """Close the connection if nothing has arrived for `self.silence` seconds.  Return the
        seconds left until that timeout.
        """
        if self.is_open and now >= self._heard_at + self.silence:
            # Read once more before closing.  If this process was suspended, the peer's messages may
            # be waiting unread.
            self._read()
            if now >= self._heard_at + self.silence:
                self.was_silent = True
                self.close()
        return self._heard_at + self.silence - now

    def _heartbeat_if_idle(self) -> PeriodicHeartbeat | None:
        """Return the keep-alive message to send, or None while other data waits to be sent."""
        return None if self.unsent else self._beat


class ReconcilerLink:
    """The node supervisor's side of its connection to the reconciler.  It sends the node's state
    and printed output, and handles requests.

    A job's end is sent after all its output, because the reconciler then stops reading.  Whatever
    is unsent when the supervisor exits can be read from the node's folder.
    """

    def __init__(
        self,
        loop: Loop,
        output: RecentOutput,
        state: Callable[[], State],
        orphan_after: float,
        *,
        is_job: bool = False,
    ) -> None:
        self.orphan_after = orphan_after
        self.hold = 0.0
        """If positive, the command keeps running even without a reconciler.

        To keep the machine alive meanwhile, its self-destruct timer is repeatedly reset to this
        many seconds.  See `Spec.hold`.
        """
        self.asked_to_stop = False
        self.alone_since = NEVER
        """The time since which no reconciler has been attached, or `NEVER` while one is."""
        self._loop, self._output, self._state = loop, output, state
        self._attached: LineConnection | None = None
        self._owner, self._epoch = "", 0
        self._position = 0
        self._is_job = is_job
        self._spool = SpoolReader(os.curdir)
        self._owes_state = self._listens = False
        self._steady = OutputRateLimiter(SPOOL_COST if is_job else BURST_COST)
        self._peak = OutputRateLimiter(COST_A_SECOND, BURST_SPEED * COST_A_SECOND)
        self._is_flooded = False
        """Whether the command prints too fast: lines were dropped unsent, and the reconciler has
        not caught up since.
        """
        loop.ticks.append(self._send_pending_reports)

    @property
    def orphan_timeout(self) -> float:
        """Return the seconds for which the node keeps running with no reconciler attached."""
        return NEVER if self.hold > 0 else self.orphan_after

    def connect(self, reads: int, writes: int) -> LineConnection:
        """Return a connection that reads a reconciler's requests from the file descriptor `reads`,
        and replies on `writes`.
        """
        return LineConnection(self._loop, reads, writes, self._handle_message)

    def listen(self) -> None:
        """Open the socket through which a later reconciler can connect.  Do nothing if the node
        must stop as soon as its reconciler is gone.  Raises OSError.
        """
        if self._listens or not self.orphan_timeout:
            return
        with suppress(FileNotFoundError):
            os.unlink(SOCKET)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(SOCKET)
        os.chmod(SOCKET, 0o600)
        listener.listen()
        listener.setblocking(False)

        def accept() -> None:
            with suppress(OSError):
                descriptor = listener.accept()[0].detach()
                self.connect(descriptor, descriptor)

        self._loop.watch(listener.fileno(), accept)
        self._listens = True

    def is_unreachable(self) -> bool:
        """Return whether no reconciler is connected to this node and none can connect, because the
        keeper's socket file is gone.
        """
        try:
            if self.alone_since < NEVER:
                os.lstat(SOCKET)
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        return False

    def send_state(self) -> None:
        """Send the node's current state to the reconciler, if one is connected.

        Output that was printed earlier is normally sent first.  But if the command prints faster
        than the connection can carry, the state jumps the queue.
        """
        if (attached := self._attached) is not None:
            state = self._state()
            has_exited = state["stage"] == "stopping" and state["code"] is not None
            self._owes_state = "end" in state and self._must_send_backlog_first()
            if self._owes_state or (self._is_job and "end" in state and attached.unsent):
                attached.send(encode_json_line(BACKLOG))
            if self._owes_state:
                return
            if not self._must_read_output_from_disk() and (
                has_exited or not self._is_dropping_lines()
            ):
                self._send_all_buffered_output(attached)
            elif state["stage"] == "ended":
                self._output.drop_oldest_lines()
                self._send_all_buffered_output(attached)
            attached.send(encode_json_line(state))

    def is_caught_up(self) -> bool:
        """Return whether all output so far has been sent."""
        return self._output.next_chunk(self._position) is None

    def warn(self, text: str) -> None:
        """Send a warning to the attached reconciler, unless too much data is already waiting to be
        sent.
        """
        if self._attached is not None and len(self._attached.unsent) < LINE_BYTES_MAX:
            self._attached.send(encode_json_line({"t": "warning", "text": text}))

    def flush(self) -> None:
        """Wait a limited time for the reconciler to read all pending reports."""
        if (attached := self._attached) is not None:
            self._loop.run_until(
                lambda: self.asked_to_stop or not self._is_sending(), BUSY_READER_S
            )
            self._loop.run_until(lambda: not attached.unsent, FLUSH_S)

    def unsent_output_as_json(self) -> bytes:
        """Return the node's recent output as JSON lines, so that the caller can save it until a
        reconciler connects.

        If a reconciler is connected and up to date, nothing needs saving, and the result is empty.
        If it is connected but behind, it gets all lines that are in memory.
        """
        if self._attached is None or not self._attached.is_open:
            self._output.drop_oldest_lines()
        elif not self._is_sending():
            return b""
        reports, position = [], 0
        while (piece := self._output.next_chunk(position)) is not None:
            reports.append(encode_json_line(output_report(piece)))
            position = piece.end
        return b"".join(reports)

    def _handle_message(self, connection: LineConnection, message: Any) -> None:  # noqa: ANN401 - it is JSON
        """Act on one message from a reconciler: its greeting, a request to stop the node, or a new
        timeout or heartbeat interval.
        """
        if message["t"] == "stop":
            self.asked_to_stop = True
        elif connection is not self._attached:
            self._accept_or_refuse_reconciler(connection, message)
        elif message["t"] == "orphan_after":
            self.orphan_after = float(message["seconds"])
        elif message["t"] == "hold":
            self.hold = float(message["seconds"])
            # Listen on a socket, so that a later reconciler can take over the node.  If this fails,
            # the node simply ends when the current reconciler disconnects.
            with suppress(OSError):
                self.listen()
        elif message["t"] == "beat":
            connection.start_heartbeat(float(message["seconds"]))

    def _accept_or_refuse_reconciler(self, connection: LineConnection, hello: KeeperHello) -> None:
        """Accept a newly connected reconciler as the one that manages this node.

        Refuse it if another owner is still connected, or if a later start of the same owner has
        taken over.
        """
        owner = str(hello["owner"])
        epoch = int(hello["epoch"])
        position = int(hello["position"])
        connection.silence = float(hello["silence"] or NEVER)
        before = self._attached
        if owner != self._owner and before is not None and before.is_open:
            connection.refuse(f"{self._owner} keeps this node: end that first")
        elif owner == self._owner and epoch < self._epoch:
            connection.refuse(f"a later start of {owner} has taken this node over")
        else:
            if before is not None:
                before.refuse(f"another connection of {owner} has taken this node over")
            self._attached, self._owner, self._epoch = connection, owner, epoch
            self._position, self.alone_since = position, NEVER
            self._spool, state = SpoolReader(os.curdir), self._state()
            self._owes_state = self._is_job and "end" in state
            connection.send(encode_json_line(BACKLOG if self._owes_state else state))

    def _send_pending_reports(self, now: float) -> float:
        """Send pending output and state to the reconciler within the rate limits, and note a
        disconnection.  Return the seconds until this should be called again.
        """
        attached, pause = self._attached, NEVER
        while attached is not None and attached.is_open and not attached.unsent:
            free_at = max(self._peak.free_at, now if self._owes_state else self._steady.free_at)
            if free_at > now:
                pause = free_at - now
                break
            if not self._send_output_chunk(attached, self._next_output_chunk(), now):
                break
        if self._owes_state and not self._must_send_backlog_first():
            self.send_state()
        if attached is None or not attached.is_open:
            self.alone_since = min(self.alone_since, now)
            return SOCKET_POLL_S
        return pause

    def _must_read_output_from_disk(self) -> bool:
        """Return whether some of a job's unsent output lines are no longer in the memory buffer."""
        return self._is_job and self._position < self._output.whole_from

    def _must_send_backlog_first(self) -> bool:
        """Return whether a job's unsent output on disk must go to the reconciler before its state
        report.  After a request to stop, it need not.
        """
        return self._must_read_output_from_disk() and not self.asked_to_stop

    def _is_sending(self) -> bool:
        """Return whether data or a state report still waits to go to a connected reconciler."""
        attached = self._attached
        return (
            attached is not None
            and attached.is_open
            and (self._owes_state or bool(attached.unsent))
        )

    def _next_output_chunk(self) -> OutputChunk | None:
        """Return the next lines of output to send, from the files on disk or the buffer in memory.

        Both are consulted, because either may have dropped lines that the other still has.
        """
        spooled = (
            self._spool.next_chunk(self._position) if self._must_read_output_from_disk() else None
        )
        return min(filter(None, (spooled, self._output.next_chunk(self._position))), default=None)

    def _is_dropping_lines(self) -> bool:
        """Return whether the command prints so fast that lines have left the memory buffer unsent,
        and the reconciler has not caught up since.
        """
        piece = self._output.next_chunk(self._position)
        return piece is not None and (self._is_flooded or piece.begin > self._position)

    def _send_all_buffered_output(self, connection: LineConnection) -> None:
        """Send all unsent output that is in memory, ignoring the rate limits."""
        while connection.is_open:
            piece = self._output.next_chunk(self._position)
            if not self._send_output_chunk(connection, piece, time.monotonic()):
                return

    def _send_output_chunk(
        self, connection: LineConnection, piece: OutputChunk | None, now: float
    ) -> bool:
        """Send the output lines in `piece` to the reconciler, and count them against the rate
        limits.  Return False if `piece` is None.
        """
        if piece is None:
            self._is_flooded = False
            return False
        if missing := piece.begin - self._position:
            gap: DroppedLinesReport = {"t": "gap", "lines": missing}
            connection.send(encode_json_line(gap))
        data = encode_json_line(output_report(piece))
        connection.send(data)
        cost = piece.cost - len(piece.text) + len(data)
        self._steady.record_sent_output(cost, now)
        # Slow down to the steady rate while the command prints so fast that lines are dropped.
        # This saves the burst allowance for the command's last lines.  `_peak` allows `BURST_SPEED`
        # times the steady rate, so multiply the cost by that factor.
        self._peak.record_sent_output(
            cost * (BURST_SPEED if missing and self._is_flooded else 1), now
        )
        self._position, self._is_flooded = piece.end, self._is_flooded or missing > 0
        return True

"""Runs many programs on a login host over one connection, and passes their streams on.

By default sshd drops logins when ten are under way, and allows ten sessions on each.  The other end
is `providers/remote/transport/login_host.py`.  The programs end with the connection.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import resource
import signal
import struct
import subprocess
import time
from collections import deque
from contextlib import suppress
from enum import IntEnum
from typing import IO, Callable, Iterator, NoReturn

GREETING = b"\ncluster-reconciler relays\n"
"""The marker that the relay prints when it starts, so that the client can skip any earlier output
of login scripts.
"""
HEADER = struct.Struct("!IBI")
"""The header of a relay frame: the id of the relayed program that the frame belongs to, the
`RelayFrame` type, and the length of the data.
"""
PIECE_BYTES = 64 * 1024
TURN_BYTES = 16 * 1024
"""The most bytes of output that each relayed program may send per turn on a congested connection.
Taking turns keeps one noisy program from blocking the others.
"""
GATHER_S = 0.002
"""The pause in seconds after a small read of a program's output, to let more accumulate.  `srun`
writes 1 kB at a time, and forwarding each piece separately wastes CPU time.
"""
SILENCE_S, END_S = 60.0, 1.0


class RelayFrame(IntEnum):
    """The message types for running several remote programs over one connection.

    An empty input or output message ends that stream.
    """

    PING = 0
    """A liveness check, which the relay echoes."""
    START = 1
    """Starts a program.  The data is JSON with the command line (`words`), a pattern of variables
    to remove (`unset`), and the bytes of output allowed at first (`room`).  The answer is empty on
    success, and otherwise has the errno.
    """
    INPUT = 2
    SAME_INPUT = 3
    """Carries standard input that the relay remembers, such as the source code that every node's
    agent needs.  A later empty frame of this type reuses the data, so it is sent only once.
    """
    ROOM = 4
    """Allows the relay to send the given number of further bytes of standard output."""
    KILL = 5
    """Kills the program and frees its resources.  It is the last frame sent for each program."""
    STDOUT = 6
    STDERR = 7
    EXIT = 8
    """Carries the exit code.  It follows all standard output, so that a broken connection is not
    mistaken for the end of the output.
    """


def encode_frame(number: int, kind: RelayFrame, data: bytes = b"") -> bytes:
    """Encode one message for a connection that several child programs share.  `number` says which
    program the message is to or from.
    """
    return HEADER.pack(number, kind, len(data)) + data


def take_frames(unread: bytearray) -> Iterator[tuple[int, int, bytes]]:
    """Decode and remove the complete messages at the start of the buffer `unread`.

    Yield (number, kind, data) for each.  Several child programs share the connection, and the
    number says which one the message belongs to.
    """
    while len(unread) >= HEADER.size:
        number, kind, size = HEADER.unpack_from(unread)
        if len(unread) < (end := HEADER.size + size):
            return
        data = bytes(unread[HEADER.size : end])
        del unread[:end]
        yield number, kind, data


def main() -> NoReturn:
    """Run programs on this host for the reconciler, which is connected to standard input and
    output.
    """
    # Raise the limit on open files, because each relayed program needs three descriptors.
    with suppress(OSError, ValueError):
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    loop = asyncio.new_event_loop()
    relay = Relay(loop)
    try:
        loop.run_forever()
    finally:
        relay.end_all()
    os._exit(0)


class _NonBlockingWriter:
    """Writes to a pipe without blocking, and buffers what the pipe cannot take yet."""

    def __init__(self, loop: asyncio.AbstractEventLoop, pipe: IO[bytes]) -> None:
        self._loop, self._pipe, self.unsent, self._closes = loop, pipe, bytearray(), False
        self.waiting: deque[Callable[[], None]] = deque()
        """Callbacks that are called in order once the send buffer is empty."""
        os.set_blocking(pipe.fileno(), False)

    def write(self, data: bytes = b"") -> None:
        """Add `data` to the buffer, write what the pipe takes now, and schedule the rest."""
        if self._pipe.closed:
            return
        self.unsent += data
        try:
            del self.unsent[: os.write(self._pipe.fileno(), self.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self.unsent.clear()
        if self.unsent:
            self._loop.add_writer(self._pipe.fileno(), self._on_writable)
        elif self._closes:
            self._loop.remove_writer(self._pipe.fileno())
            self._pipe.close()

    def _on_writable(self) -> None:
        """Write buffered data, and run the waiting callbacks while the buffer stays empty."""
        self._loop.remove_writer(self._pipe.fileno())
        self.write()
        while self.waiting and not self.unsent:
            self.waiting.popleft()()

    def close(self, *, at_once: bool) -> None:
        """Close the pipe once the buffer is written, or with `at_once`, discard the buffer."""
        self._closes = True
        if at_once:
            self.unsent.clear()
        self.write()


class _RelayedProgram:
    """A child process whose standard streams are forwarded over the relay's connection."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, up: _NonBlockingWriter, number: int, data: bytes
    ) -> None:
        order, pipe = json.loads(data), subprocess.PIPE
        env = {
            key: text for key, text in os.environ.items() if not re.fullmatch(order["unset"], key)
        }
        self.process = process = subprocess.Popen(
            order["words"], 0, stdin=pipe, stdout=pipe, stderr=pipe, env=env, start_new_session=True
        )
        assert process.stdin and process.stdout and process.stderr, "they are pipes"  # noqa: PT018
        self._loop, self._up, self._number, self._send_window = loop, up, number, 0
        self._stdout, self._stderr = process.stdout, process.stderr
        self.input, self._is_paused = _NonBlockingWriter(loop, process.stdin), False
        loop.add_reader(self._stderr.fileno(), self._forward_output, self._stderr, PIECE_BYTES)
        self.grow_send_window(order["room"])

    def grow_send_window(self, size: int) -> None:
        """Allow `size` more bytes of the program's stdout to be forwarded, for flow control."""
        self._send_window += size
        if self._send_window > 0 and not (self._is_paused or self._stdout.closed):
            self._loop.add_reader(self._stdout.fileno(), self._on_stdout_readable)

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(OSError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.input.close(at_once=True)
        self._close(self._stdout)
        self._close(self._stderr)

    def report_end(self) -> None:
        """Send the reconciler the exit code, if the program has exited and stdout is closed."""
        if self.process.returncode is not None and self._stdout.closed:
            self._up.write(
                encode_frame(self._number, RelayFrame.EXIT, b"%d" % self.process.returncode)
            )

    def _on_stdout_readable(self) -> None:
        """Forward the program's new output, or queue for a turn if the connection is busy."""
        self._loop.remove_reader(self._stdout.fileno())
        self._is_paused = True
        if self._up.unsent or self._up.waiting:
            self._up.waiting.append(lambda: self._forward_stdout(TURN_BYTES))
        else:
            self._forward_stdout(PIECE_BYTES)

    def _forward_stdout(self, size: int) -> None:
        """Send up to `size` bytes of stdout to the reconciler, and schedule the next read."""
        if not self._stdout.closed:
            self._send_window -= (taken := self._forward_output(self._stdout, size))
            self._loop.call_later(GATHER_S * (taken < TURN_BYTES), self._resume_reading)

    def _resume_reading(self) -> None:
        self._is_paused = False
        self.grow_send_window(0)

    def _forward_output(self, pipe: IO[bytes], size: int) -> int:
        """Send up to `size` bytes from `pipe` to the reconciler, and return how many were read."""
        data = os.read(pipe.fileno(), size)
        kind = RelayFrame.STDOUT if pipe is self._stdout else RelayFrame.STDERR
        self._up.write(encode_frame(self._number, kind, data))
        if not data:
            self._close(pipe)
            self.report_end()
        return len(data)

    def _close(self, pipe: IO[bytes]) -> None:
        if not pipe.closed:
            self._loop.remove_reader(pipe.fileno())
            pipe.close()


class Relay:
    """Lets the reconciler run many programs on this host over a single connection, and forwards
    their stdin, stdout and stderr.

    When the connection closes or goes silent, the relay stops its event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop, self._up = loop, _NonBlockingWriter(loop, open(1, "wb", 0))  # noqa: SIM115
        self._programs: dict[int, _RelayedProgram] = {}
        self._running: set[_RelayedProgram] = set()
        self._unread, self._same_input = bytearray(), b""
        self._silence = loop.call_later(SILENCE_S, loop.stop)
        loop.add_signal_handler(signal.SIGCHLD, self._reap_programs)
        for number in (signal.SIGHUP, signal.SIGTERM):
            loop.add_signal_handler(number, loop.stop)
        loop.add_reader(0, self._read_frames)
        self._up.write(GREETING)

    def end_all(self) -> None:
        """Stop all child processes of this relay.  Their stdin is closed first, and any that still
        run after `END_S` seconds are killed.
        """
        for program in self._programs.values():
            program.input.close(at_once=True)
        until = time.monotonic() + END_S
        for program in self._programs.values():
            with suppress(subprocess.TimeoutExpired):
                program.process.wait(max(0, until - time.monotonic()))
            program.kill()

    def _read_frames(self) -> None:
        try:
            data = os.read(0, 4 * PIECE_BYTES)
        except BlockingIOError:
            # No data has arrived yet.  We made stdout non-blocking, which also affects stdin if
            # both are the same socket.
            return
        except OSError:
            data = b""
        if not data:
            self._loop.stop()
        self._silence.cancel()
        self._silence = self._loop.call_later(SILENCE_S, self._loop.stop)
        self._unread += data
        for frame in take_frames(self._unread):
            self._handle_frame(*frame)

    def _handle_frame(self, number: int, kind: int, data: bytes) -> None:
        """Carry out one message from the reconciler, such as to start or kill program `number`."""
        if kind == RelayFrame.SAME_INPUT:
            data = self._same_input = data or self._same_input
        if kind == RelayFrame.PING:
            self._up.write(encode_frame(number, RelayFrame.PING))
        elif kind == RelayFrame.START:
            self._start_program(number, data)
        elif (program := self._programs.get(number)) is None:
            return
        elif kind == RelayFrame.ROOM:
            program.grow_send_window(int(data))
        elif kind == RelayFrame.KILL:
            self._programs.pop(number).kill()
        elif data:
            program.input.write(data)
        else:
            program.input.close(at_once=False)

    def _start_program(self, number: int, data: bytes) -> None:
        """Start the program that the JSON `data` describes, and report success or the errno."""
        try:
            self._programs[number] = _RelayedProgram(self._loop, self._up, number, data)
        except OSError as error:
            self._up.write(encode_frame(number, RelayFrame.START, str(error.errno).encode()))
        else:
            self._running.add(self._programs[number])
            self._up.write(encode_frame(number, RelayFrame.START))

    def _reap_programs(self) -> None:
        for program in [program for program in self._running if program.process.poll() is not None]:
            self._running.remove(program)
            program.report_end()

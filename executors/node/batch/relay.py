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
"""The header of a relay frame: the id of the relayed program that the frame belongs to, the `Frame`
type, and the length of the data.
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


class Frame(IntEnum):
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


def framed(number: int, kind: Frame, data: bytes = b"") -> bytes:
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
    with suppress(OSError, ValueError):  # Each program needs three descriptors.
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    loop = asyncio.new_event_loop()
    relay = Relay(loop)
    try:
        loop.run_forever()
    finally:
        relay.end_all()
    os._exit(0)


class _Writer:
    """Writes to a pipe without waiting."""

    def __init__(self, loop: asyncio.AbstractEventLoop, pipe: IO[bytes]) -> None:
        self._loop, self._pipe, self.unsent, self._closes = loop, pipe, bytearray(), False
        self.waiting: deque[Callable[[], None]] = deque()
        """Callbacks that are called in order once the send buffer is empty."""
        os.set_blocking(pipe.fileno(), False)

    def write(self, data: bytes = b"") -> None:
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
            self._loop.add_writer(self._pipe.fileno(), self._go_on)
        elif self._closes:
            self._loop.remove_writer(self._pipe.fileno())
            self._pipe.close()

    def _go_on(self) -> None:
        self._loop.remove_writer(self._pipe.fileno())
        self.write()
        while self.waiting and not self.unsent:
            self.waiting.popleft()()

    def close(self, *, at_once: bool) -> None:
        self._closes = True
        if at_once:
            self.unsent.clear()
        self.write()


class _RelayedProgram:
    def __init__(
        self, loop: asyncio.AbstractEventLoop, up: _Writer, number: int, data: bytes
    ) -> None:
        order, pipe = json.loads(data), subprocess.PIPE
        env = {
            key: text for key, text in os.environ.items() if not re.fullmatch(order["unset"], key)
        }
        self.process = process = subprocess.Popen(
            order["words"], 0, stdin=pipe, stdout=pipe, stderr=pipe, env=env, start_new_session=True
        )
        assert process.stdin and process.stdout and process.stderr, "they are pipes"  # noqa: PT018
        self._loop, self._up, self._number, self._room = loop, up, number, 0
        self._stdout, self._stderr = process.stdout, process.stderr
        self.input, self._is_paused = _Writer(loop, process.stdin), False
        loop.add_reader(self._stderr.fileno(), self._pass_on, self._stderr, PIECE_BYTES)
        self.add_room(order["room"])

    def add_room(self, size: int) -> None:
        self._room += size
        if self._room > 0 and not (self._is_paused or self._stdout.closed):
            self._loop.add_reader(self._stdout.fileno(), self._has_printed)

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(OSError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.input.close(at_once=True)
        self._close(self._stdout)
        self._close(self._stderr)

    def report_end(self) -> None:
        if self.process.returncode is not None and self._stdout.closed:
            self._up.write(framed(self._number, Frame.EXIT, b"%d" % self.process.returncode))

    def _has_printed(self) -> None:
        self._loop.remove_reader(self._stdout.fileno())
        self._is_paused = True
        if self._up.unsent or self._up.waiting:
            self._up.waiting.append(lambda: self._take_turn(TURN_BYTES))
        else:
            self._take_turn(PIECE_BYTES)

    def _take_turn(self, size: int) -> None:
        if not self._stdout.closed:
            self._room -= (taken := self._pass_on(self._stdout, size))
            self._loop.call_later(GATHER_S * (taken < TURN_BYTES), self._resume)

    def _resume(self) -> None:
        self._is_paused = False
        self.add_room(0)

    def _pass_on(self, pipe: IO[bytes], size: int) -> int:
        data = os.read(pipe.fileno(), size)
        kind = Frame.STDOUT if pipe is self._stdout else Frame.STDERR
        self._up.write(framed(self._number, kind, data))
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
        self._loop, self._up = loop, _Writer(loop, open(1, "wb", 0))  # noqa: SIM115
        self._programs: dict[int, _RelayedProgram] = {}
        self._running: set[_RelayedProgram] = set()
        self._unread, self._same_input = bytearray(), b""
        self._silence = loop.call_later(SILENCE_S, loop.stop)
        loop.add_signal_handler(signal.SIGCHLD, self._collect)
        for number in (signal.SIGHUP, signal.SIGTERM):
            loop.add_signal_handler(number, loop.stop)
        loop.add_reader(0, self._read)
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

    def _read(self) -> None:
        try:
            data = os.read(0, 4 * PIECE_BYTES)
        except BlockingIOError:  # It may be the same socket as standard output.
            return
        except OSError:
            data = b""
        if not data:
            self._loop.stop()
        self._silence.cancel()
        self._silence = self._loop.call_later(SILENCE_S, self._loop.stop)
        self._unread += data
        for frame in take_frames(self._unread):
            self._carry_out(*frame)

    def _carry_out(self, number: int, kind: int, data: bytes) -> None:
        if kind == Frame.SAME_INPUT:
            data = self._same_input = data or self._same_input
        if kind == Frame.PING:
            self._up.write(framed(number, Frame.PING))
        elif kind == Frame.START:
            self._start(number, data)
        elif (program := self._programs.get(number)) is None:
            return
        elif kind == Frame.ROOM:
            program.add_room(int(data))
        elif kind == Frame.KILL:
            self._programs.pop(number).kill()
        elif data:
            program.input.write(data)
        else:
            program.input.close(at_once=False)

    def _start(self, number: int, data: bytes) -> None:
        try:
            self._programs[number] = _RelayedProgram(self._loop, self._up, number, data)
        except OSError as error:
            self._up.write(framed(number, Frame.START, str(error.errno).encode()))
        else:
            self._running.add(self._programs[number])
            self._up.write(framed(number, Frame.START))

    def _collect(self) -> None:
        for program in [program for program in self._running if program.process.poll() is not None]:
            self._running.remove(program)
            program.report_end()

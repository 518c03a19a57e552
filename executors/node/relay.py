"""Runs many programs on a login host over one connection, and passes their streams on.

By default sshd drops logins when ten are under way, and allows ten sessions on each.  The other end
is `providers/remote/login_host.py`.  The programs end with the connection.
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
from contextlib import suppress
from enum import IntEnum
from typing import IO, Iterator, NoReturn

GREETING = b"\ncluster-reconciler relays\n"
"""Frames follow it.  Login scripts print before it."""
HEADER = struct.Struct("!IBI")
"""The program's number, the `Frame`, and the length of the data."""
PIECE_BYTES = 64 * 1024
SILENCE_S, END_S = 60.0, 1.0


class Frame(IntEnum):
    """No data ends a stream."""

    PING = 0
    """It is sent back."""
    START = 1
    """JSON with `words`, `unset` and `room`.  The answer has the errno, or no data."""
    INPUT = 2
    SAME_INPUT = 3
    """Input that many programs get.  Without data: that of the last such frame."""
    ROOM = 4
    """So many more bytes of STDOUT may be sent."""
    KILL = 5
    """The last frame of each program."""
    STDOUT = 6
    STDERR = 7
    EXIT = 8


def framed(number: int, kind: Frame, data: bytes = b"") -> bytes:
    """One frame."""
    return HEADER.pack(number, kind, len(data)) + data


def take_frames(unread: bytearray) -> Iterator[tuple[int, int, bytes]]:
    """Remove those that are complete."""
    while len(unread) >= HEADER.size:
        number, kind, size = HEADER.unpack_from(unread)
        if len(unread) < (end := HEADER.size + size):
            return
        data = bytes(unread[HEADER.size : end])
        del unread[:end]
        yield number, kind, data


def main() -> NoReturn:
    """Serve the reconciler on standard input and output."""
    with suppress(OSError, ValueError):  # Each program takes three.
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    relay = Relay(loop := asyncio.new_event_loop())
    try:
        loop.run_forever()
    finally:
        relay.end_all()
    os._exit(0)


class _Writer:
    """Writes to a pipe without waiting."""

    def __init__(self, loop: asyncio.AbstractEventLoop, pipe: IO[bytes]) -> None:
        self._loop, self._pipe, self._unsent, self._closes = loop, pipe, bytearray(), False
        os.set_blocking(pipe.fileno(), False)

    def write(self, data: bytes = b"") -> None:
        if self._pipe.closed:
            return
        self._unsent += data
        try:
            del self._unsent[: os.write(self._pipe.fileno(), self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self._unsent.clear()
        if self._unsent:
            self._loop.add_writer(self._pipe, self.write)
        else:
            self._loop.remove_writer(self._pipe)
            if self._closes:
                self._pipe.close()

    def close(self, *, at_once: bool) -> None:
        self._closes = True
        if at_once:
            self._unsent.clear()
        self.write()


class _Program:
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
        self._outputs = {Frame.STDOUT: process.stdout, Frame.STDERR: process.stderr}
        self.input = _Writer(loop, process.stdin)
        loop.add_reader(process.stderr, self._pass_on, Frame.STDERR)
        self.add_room(order["room"])

    def add_room(self, size: int) -> None:
        self._room += size
        if pipe := self._outputs.get(Frame.STDOUT):
            if self._room > 0:
                self._loop.add_reader(pipe, self._pass_on, Frame.STDOUT)
            else:
                self._loop.remove_reader(pipe)

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(OSError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.input.close(at_once=True)
        for kind in [*self._outputs]:
            self._close(kind)

    def _pass_on(self, kind: Frame) -> None:
        data = os.read(self._outputs[kind].fileno(), PIECE_BYTES)
        self._up.write(framed(self._number, kind, data))
        if not data:
            self._close(kind)
        elif kind is Frame.STDOUT:
            self.add_room(-len(data))

    def _close(self, kind: Frame) -> None:
        with self._outputs.pop(kind) as pipe:
            self._loop.remove_reader(pipe)


class Relay:
    """It stops the loop when the connection ends or is silent."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop, self._up = loop, _Writer(loop, open(1, "wb", 0))  # noqa: SIM115
        self._programs: dict[int, _Program] = {}
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._unread, self._same_input = bytearray(), b""
        self._silence = loop.call_later(SILENCE_S, loop.stop)
        loop.add_signal_handler(signal.SIGCHLD, self._collect)
        for number in (signal.SIGHUP, signal.SIGTERM):
            loop.add_signal_handler(number, loop.stop)
        loop.add_reader(0, self._read)
        self._up.write(GREETING)

    def end_all(self) -> None:
        """They may still pass their last input on."""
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
        self._silence.cancel()
        self._silence = self._loop.call_later(SILENCE_S if data else 0, self._loop.stop)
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
            self._programs[number] = _Program(self._loop, self._up, number, data)
        except OSError as error:
            self._up.write(framed(number, Frame.START, str(error.errno).encode()))
        else:
            self._running[number] = self._programs[number].process
            self._up.write(framed(number, Frame.START))

    def _collect(self) -> None:
        for number, process in [*self._running.items()]:
            if (code := process.poll()) is not None:
                del self._running[number]
                self._up.write(framed(number, Frame.EXIT, b"%d" % code))

"""Runs programs on an SSH host with few logins, because sites ban users who log in too often.

All links and client programs of this process share one connection to the host, and all downloads
share another.  After a failed login, all callers get the same fault for a while, without a new try.
`node/batch/relay.py` is the other end.
"""

import asyncio
import itertools
import threading
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import asynccontextmanager, suppress
from copy import copy
from time import monotonic

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.node.batch.relay import (
    GREETING,
    PIECE_BYTES,
    RelayFrame,
    encode_frame,
    take_frames,
)
from cluster_reconciler.executors.providers.common.keeper_program import (
    agent_program,
    python_stdin_command,
    relay_program,
)
from cluster_reconciler.executors.providers.remote.transport.channel import (
    ERRORS_BYTES_MAX,
    EXIT_WAIT_S,
    PING_S,
    PINGS_MAX,
    PYTHON_START_S,
    Channel,
    Fault,
    ReachPhase,
    ShortageFault,
    masked_last_line,
    program_start_fault,
    python_start_fault,
    shell_exit_code,
)
from cluster_reconciler.executors.providers.remote.transport.host_names import format_ssh_address
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from cluster_reconciler.messages.uncoded import split_at_first_semicolon

FIRST_PAUSE_S, PAUSE_MAX_S, LASTING_PAUSE_MAX_S = 0.5, 10.0, 60.0
WINDOW_BYTES, BULK_WINDOW_BYTES = 256 * 1024, 2 * 1024 * 1024


class _CrossLoopCondition:
    """A condition variable on which tasks of different event loops can wait."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._waiting: list[Future[None]] = []

    def notify_all(self) -> None:
        with self.lock:
            waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            # The waiter may have been cancelled.
            with suppress(InvalidStateError):
                waiter.set_result(None)

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while True:
            with self.lock:
                if condition():
                    return
                self._waiting = [waiter for waiter in self._waiting if not waiter.done()]
                woken = Future[None]()
                self._waiting.append(woken)
            await asyncio.wrap_future(woken)


class _RemoteOutputBuffer:
    """A remote program's output stream, fed by the connection's thread and read by another
    thread."""

    def __init__(self, *, make_room: Callable[[int], None] | None) -> None:
        """Create a buffer for the output of a remote program.

        As the buffer is read, `make_room` is called with the number of bytes consumed, so that the
        sender can send more.  If it is None, there is no flow control, and the oldest bytes are
        dropped when the buffer is full.
        """
        self._make_room = make_room
        self._unread = bytearray()
        self._has_ended = False
        self._changed = _CrossLoopCondition()
        self._taken = 0

    def feed(self, data: bytes) -> None:
        """Add a program's output to the buffer, and wake the reader.  Empty `data` marks the end of
        the stream.
        """
        with self._changed.lock:
            self._unread += data
            self._has_ended |= not data
            if self._make_room is None:
                del self._unread[:-ERRORS_BYTES_MAX]
        self._changed.notify_all()

    async def read(self, n: int, /) -> bytes:
        await self._changed.wait_until(lambda: self._unread or self._has_ended)
        with self._changed.lock:
            data = bytes(self._unread[:n])
            del self._unread[:n]
        self._taken += len(data)
        if self._make_room is not None and self._taken >= PIECE_BYTES:
            self._make_room(self._taken)
            self._taken = 0
        return data


class RemoteProgram:
    """A handle for a program that runs on a cluster's login host.  It has the same interface as
    `LocalProgram`, which is for local programs.

    Two threads may use it.  The thread that reads the SSH connection delivers events through
    `handle_frame` and `fail`, and a single other thread calls the remaining methods.
    """

    def __init__(self, send: Callable[[RelayFrame, bytes], None]) -> None:
        self._send = send
        self._changed = _CrossLoopCondition()
        self._stdout = _RemoteOutputBuffer(
            make_room=lambda size: send(RelayFrame.ROOM, b"%d" % size)
        )
        self._stderr = _RemoteOutputBuffer(make_room=None)
        self._answers: dict[int, int] = {}
        self._fault: Fault | None = None

    def channel(self) -> Channel:
        """Return the program's standard streams.

        Writes have no backpressure (`drain` does nothing).  Callers that send much data already
        wait for replies.
        """
        return Channel(
            self._write_stdin,
            self._stdout,
            self._stderr,
            lambda: asyncio.sleep(0),
            lambda: shell_exit_code(self.exit_code()),
        )

    def close_input(self) -> None:
        """Close the program's stdin once the buffered data has been written."""
        self._send(RelayFrame.INPUT, b"")

    async def wait_for_start_errno(self) -> int:
        """Wait for the program's start, and return its errno, or 0 on success.  Raises Fault."""
        return await self._wait_for_start_or_exit(RelayFrame.START)

    async def exit_code(self) -> int:
        """Wait for the program's exit code.  Raises Fault if the connection ends first."""
        return await self._wait_for_start_or_exit(RelayFrame.EXIT)

    async def end(self) -> None:
        """Close the program's stdin, and kill the program unless it exits soon."""
        self.close_input()
        try:
            with suppress(TimeoutError, Fault):
                async with asyncio.timeout(EXIT_WAIT_S):
                    if not await self.wait_for_start_errno():
                        await self.exit_code()
        finally:
            self.kill()

    def kill(self) -> None:
        """Ask the login host to kill the program, without waiting."""
        self._send(RelayFrame.KILL, b"")

    def handle_frame(self, kind: int, data: bytes) -> None:
        """Process a message from the login host about this program: its output, the result of its
        start, or its exit code.
        """
        if kind in {RelayFrame.STDOUT, RelayFrame.STDERR}:
            (self._stdout if kind == RelayFrame.STDOUT else self._stderr).feed(data)
        else:
            self._answers[kind] = int(data or 0)
            self._changed.notify_all()

    def fail(self, fault: Fault) -> None:
        """End the program's streams and wake its waiters, because the connection has ended."""
        self._fault = fault
        if RelayFrame.EXIT not in self._answers:
            self._stderr.feed(f"\n{split_at_first_semicolon(fault.text).cause}".encode())
        for output in (self._stdout, self._stderr):
            output.feed(b"")
        self._changed.notify_all()

    async def _wait_for_start_or_exit(self, kind: RelayFrame) -> int:
        """Wait for the login host to report the program's start or its exit, as `kind` selects.

        Return the errno of the start, or the exit code.  Raises Fault if the connection ends first.
        """
        await self._changed.wait_until(lambda: kind in self._answers or self._fault)
        if self._fault is not None and kind not in self._answers:
            raise Fault(self._fault.phase, self._fault.text)
        return self._answers[kind]

    def _write_stdin(self, data: bytes) -> None:
        """Send input to the remote program's stdin."""
        if data is agent_program():
            self._send(RelayFrame.SAME_INPUT, data)
            return
        for start in range(0, len(data), PIECE_BYTES):
            self._send(RelayFrame.INPUT, data[start : start + PIECE_BYTES])


class RelayConnection:
    """Runs several programs on a login host over one connection.  Use this object only on the
    thread of the event loop that created it.
    """

    def __init__(self, channel: Channel, host: str) -> None:
        self._channel = channel
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._programs: dict[int, RemoteProgram] = {}
        self._numbers = itertools.count(1)
        self._unread = bytearray()
        self._unsent: dict[int, deque[tuple[RelayFrame, bytes]]] = {}
        self._has_unsent = asyncio.Event()
        self._same_input = b""
        self._unanswered = 0
        self.is_open = True

    async def wait_for_greeting(self) -> bytes | None:
        """Wait until the helper program that we launched on the cluster's login host says that it
        is running, and then return None.

        If the connection closes before that, return the output received so far, which may explain
        the failure.
        """
        while GREETING not in self._unread:
            if not (data := await self._channel.stdout.read(PIECE_BYTES)):
                return bytes(self._unread)
            self._unread = self._unread[-4096:] + data
        self._unread = self._unread.partition(GREETING)[2]
        return None

    def start(self, words: Sequence[str], unset: str, room: int) -> RemoteProgram:
        """Start the command `words` on the login host.

        `unset` is a regex for environment variables to remove.  `room` is how many bytes of output
        the host may send ahead of the reader.
        """
        number = next(self._numbers)

        def send(kind: RelayFrame, data: bytes) -> None:
            """Queue a message about this program for the login host, from any thread."""
            # RuntimeError means that the event loop is closed.  The remote program has then already
            # been marked as failed, so drop the frame.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._queue_frame, number, kind, data)

        self._programs[number] = RemoteProgram(send)
        order = {"words": words, "unset": unset, "room": room}
        self._queue_frame(number, RelayFrame.START, msgspec.json.encode(order))
        return self._programs[number]

    async def serve(self) -> None:
        """Relay the remote programs' input and output until the connection breaks.  Then report a
        connection error for each program.
        """
        tasks = [
            *map(
                asyncio.create_task,
                (
                    self._ping_until_unresponsive(),
                    self._receive_frames(),
                    self._send_queued_frames(),
                ),
            )
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            how = "gets no answer" if tasks[0].done() else "was closed"
            text = f"the connection to {self._host} {how}; check that host and your network"
            self.is_open = False
            for program in self._programs.values():
                program.fail(Fault(ReachPhase.CONNECTION, text))
            for task in tasks:
                task.cancel()

    def _queue_frame(self, number: int, kind: RelayFrame, data: bytes) -> None:
        """Queue a message for the login host about the program with this `number`, unless the
        connection is closed.
        """
        if kind is RelayFrame.KILL:
            self._programs.pop(number, None)
        if self.is_open:
            self._unsent.setdefault(number, deque()).append((kind, data))
            self._has_unsent.set()

    async def _send_queued_frames(self) -> None:
        """Send the programs' queued data round-robin, so that one large upload does not delay the
        heartbeats of other nodes.
        """
        with suppress(OSError):
            while await self._has_unsent.wait():
                number = next(iter(self._unsent))
                frames = self._unsent.pop(number)
                kind, data = frames.popleft()
                if frames:
                    self._unsent[number] = frames
                elif not self._unsent:
                    self._has_unsent.clear()
                if kind is RelayFrame.SAME_INPUT:
                    is_repeat = data is self._same_input
                    self._same_input = data
                    if is_repeat:
                        data = b""
                self._channel.write(encode_frame(number, kind, data))
                await self._channel.drain()

    async def _receive_frames(self) -> None:
        """Read messages from the login host until the connection ends, and pass each to the
        `RemoteProgram` that it concerns.
        """
        # Any error ends the connection; the exception types differ between SSH clients.
        with suppress(Exception):
            while data := await self._channel.stdout.read(16 * PIECE_BYTES):
                self._unanswered = 0
                self._unread += data
                for number, kind, content in take_frames(self._unread):
                    if program := self._programs.get(number):
                        program.handle_frame(kind, content)

    async def _ping_until_unresponsive(self) -> None:
        while self._unanswered < PINGS_MAX:
            self._queue_frame(0, RelayFrame.PING, b"")
            self._unanswered += 1
            await asyncio.sleep(PING_S)


class LoginHostSettings(Struct, frozen=True):
    """The SSH settings for a cluster's login host, such as the host on which `sbatch` is run.

    Callers with equal settings share connections.
    """

    address: SshAddress
    python: str
    ssh_config: str | None


class MayHaveStarted(Fault):
    """Raised when the connection breaks after a request to start a program was sent."""


_PendingStart = Future[RemoteProgram | Fault]


class LoginHost:
    """Starts programs on a login host over shared connections, which run on their own thread.

    Any thread and any event loop may use it.
    """

    def __init__(self, login: LoginHostSettings) -> None:
        self._login = login
        self.name = f"login host {format_ssh_address(login.address)}"
        self._dialer = Dialer(login.address, login.ssh_config, lambda: None)
        self._connections: dict[bool, asyncio.Future[RelayConnection | Fault]] = {}
        """The shared connections to the login host.  The key is True for the one that carries file
        transfers, and False for the one that carries everything else.
        """
        self._tasks: set[asyncio.Task[None]] = set()
        self._pause = FIRST_PAUSE_S
        self._loop = asyncio.new_event_loop()
        self._lock = threading.Lock()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run_loop, name="login host", daemon=True)
        self._thread.start()

    @staticmethod
    def acquire(login: LoginHostSettings) -> LoginHost:
        """Return the shared instance for this login.  Release it with `release`.

        Raises ProviderError if SSH is not installed.
        """
        with _LOCK:
            if login not in _HOSTS:
                _HOSTS[login] = LoginHost(login)
            _USERS[login] += 1
            return _HOSTS[login]

    def release(self) -> None:
        """Release the connections to the login host that `acquire` returned.  They close when their
        last user releases them.
        """
        with _LOCK:
            _USERS[self._login] -= 1
            if _USERS[self._login]:
                return
            del _USERS[self._login], _HOSTS[self._login]
        with self._lock:
            self._is_closed = True
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(2 * EXIT_WAIT_S)

    @asynccontextmanager
    async def start_program(
        self, words: Sequence[str], unset: str, *, is_bulk: bool = False
    ) -> AsyncIterator[RemoteProgram]:
        """Run the command `words` on the cluster's login host for the length of an `async with`
        block.

        Environment variables whose names match the regex `unset` are removed for the command.
        `is_bulk` selects a separate connection for large transfers.  Raises Fault if the host
        cannot be reached or the command cannot start.
        """
        ordered: _PendingStart = Future()
        with self._lock:
            if self._is_closed:
                raise self._closed_fault()
            order = self._connect_and_start_program(words, unset, is_bulk, ordered)
            asyncio.run_coroutine_threadsafe(order, self._loop)
        try:
            program = await asyncio.wrap_future(ordered)
        except asyncio.CancelledError:
            ordered.add_done_callback(_kill_abandoned_program)
            raise
        if isinstance(program, Fault):
            raise copy(program)
        try:
            try:
                number = await program.wait_for_start_errno()
            except Fault as fault:
                raise MayHaveStarted(fault.phase, fault.text) from fault
            if number:
                raise program_start_fault(words[0], number, self.name)
            yield program
        finally:
            await program.end()

    async def _connect_and_start_program(
        self, words: Sequence[str], unset: str, is_bulk: bool, ordered: _PendingStart
    ) -> None:
        """Start the command `words` on the login host, logging in first if needed.

        The future `ordered` receives the started program, or the connection error.
        """
        outcome: RelayConnection | Fault = self._closed_fault()
        try:
            if is_bulk not in self._connections:
                self._connections[is_bulk] = self._loop.create_future()
                task = asyncio.create_task(self._connect_and_serve(is_bulk=is_bulk))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            connection = await asyncio.shield(self._connections[is_bulk])
            outcome = connection if isinstance(connection, Fault) or connection.is_open else outcome
        finally:
            if ordered.set_running_or_notify_cancel():
                room = BULK_WINDOW_BYTES if is_bulk else WINDOW_BYTES
                ordered.set_result(
                    outcome if isinstance(outcome, Fault) else outcome.start(words, unset, room)
                )

    async def _connect_and_serve(self, *, is_bulk: bool) -> None:
        """Log in to the login host, and relay its programs' input and output until the connection
        ends.  Then pause before another login is allowed.

        `is_bulk` selects the separate connection for file transfers.
        """
        began = monotonic()
        fault = await self._serve_one_connection(is_bulk=is_bulk)
        self._record_connection_fault(fault, is_bulk=is_bulk)
        if monotonic() > began + LASTING_PAUSE_MAX_S:
            self._pause = FIRST_PAUSE_S
        pause = max(self._pause, 2.0 * fault.lasts)
        # Allow longer pauses if the error is likely to persist (`fault.lasts`).  Keep them short
        # for a failed DNS lookup, which might only mean that the VPN is down.
        can_wait = fault.lasts and fault.phase is not ReachPhase.NAME
        self._pause = min(2 * pause, LASTING_PAUSE_MAX_S if can_wait else PAUSE_MAX_S)
        await self._dialer.pause(pause)
        del self._connections[is_bulk]

    async def _serve_one_connection(self, *, is_bulk: bool) -> Fault:
        """Log in, and serve the connection.  Return why it has failed or ended."""
        line = python_stdin_command(self._login.python)
        fault = Fault(
            ReachPhase.CONNECTION, "the connection was closed; check that host and your network"
        )
        try:
            async with self._dialer.run(line, is_bulk=is_bulk) as channel:
                connection = await self._start_relay(channel)
                self._connections[is_bulk].set_result(connection)
                await connection.serve()
                # Report the failure now, because leaving the block waits for `ssh` to exit.
                self._record_connection_fault(fault, is_bulk=is_bulk)
        except Fault as raised:
            fault = raised
        except Exception as error:  # noqa: BLE001 - each way to a host has its own errors
            fault = Fault(
                ReachPhase.CONNECTION,
                f"the connection broke ({error!r}); check that host and your network",
            )
        return fault

    def _record_connection_fault(self, fault: Fault, *, is_bulk: bool) -> None:
        """Make requests to start a program fail with the error `fault` until the next login.

        `is_bulk` selects the separate connection for file transfers.
        """
        if self._connections[is_bulk].done():
            self._connections[is_bulk] = self._loop.create_future()
        kind = ShortageFault if isinstance(fault, ShortageFault) else Fault
        named = kind(fault.phase, f"{self.name}: {fault.text}", lasts=fault.lasts)
        self._connections[is_bulk].set_result(named)

    async def _start_relay(self, channel: Channel) -> RelayConnection:
        """Start our helper on the login host, which runs many programs over one connection."""
        connection = RelayConnection(channel, self.name)
        errors, seconds = b"", max(PYTHON_START_S, channel.connect_timeout)
        python = self._login.python
        channel.write(relay_program())
        try:
            async with asyncio.timeout(seconds):
                if (printed := await connection.wait_for_greeting()) is None:
                    return connection
        except TimeoutError:
            raise python_start_fault(None, python, lasts=False, waited=seconds) from None
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_WAIT_S):
                while data := await channel.stderr.read(4096):
                    errors = errors[-4096:] + data
        raise python_start_fault(
            masked_last_line(errors) or masked_last_line(printed),
            python,
            lasts=True,
            waited=seconds,
        )

    def _closed_fault(self) -> Fault:
        return Fault(ReachPhase.CONNECTION, f"the connection to {self.name} was closed")

    def _run_loop(self) -> None:
        # Use a Runner, because it cancels all remaining tasks when the loop ends.
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            self._loop.run_forever()
            # Run the loop once more, so that requests that are still queued start before they are
            # cancelled.  Otherwise their callers would never get an answer.
            runner.run(asyncio.sleep(0))


def _kill_abandoned_program(ordered: _PendingStart) -> None:
    """Kill a program that was started for a caller who has been cancelled meanwhile."""
    if not ordered.cancelled() and isinstance(program := ordered.result(), RemoteProgram):
        program.kill()


_LOCK = threading.Lock()
_HOSTS: dict[LoginHostSettings, LoginHost] = {}
_USERS: Counter[LoginHostSettings] = Counter()

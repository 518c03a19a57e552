"""Opens a separate connection for one file transfer.  `node/agent/bulk.py` is the other end.

The connection has its own agent and event loop, and is used only by the thread that opens it.  It
therefore delays no heartbeat on the machine's link, and a slow disk slows the sender down instead
of filling memory.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress

from cluster_reconciler.executors.node.agent.bulk import BEGIN, FAILED
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.keeper_program import (
    agent_program,
    download_program,
)
from cluster_reconciler.executors.providers.remote.agent.link import AgentFailed, Link, Message
from cluster_reconciler.executors.providers.remote.transport.channel import (
    PYTHON_START_S,
    Channel,
    masked_last_line,
)

READ_BYTES = 1024 * 1024
POLL_S = 0.2


@contextmanager
def open_bulk_connection(
    link: Link, request: Message, cancelled: threading.Event
) -> Iterator[BulkConnection]:
    """Open and yield an extra connection to a machine, for one large transfer.

    A new copy of our remote helper program serves `request` on it.  The machine's state folder
    (`root`) and the connection's timeout (`silence`) are added to the request.  Raises the same
    errors as `BulkConnection`.
    """
    opened = AsyncExitStack()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        try:
            with link.logins:
                _raise_if_cancelled(cancelled)
                channel = runner.run(opened.enter_async_context(link.open_extra_channel()))
            bulk = BulkConnection(link, channel, runner.get_loop(), cancelled)
            opened.callback(bulk.close)
            bulk.start_agent({**request, "root": link.machine["root"], "silence": link.silence})
            yield bulk
        finally:
            runner.run(opened.aclose())


class BulkConnection:
    """A blocking connection to a remote machine, used for a single file transfer.

    Methods raise Fault if the connection breaks or stalls, AgentFailed if the machine reports an
    error, and ProviderError if the transfer is cancelled.
    """

    def __init__(
        self,
        link: Link,
        channel: Channel,
        loop: asyncio.AbstractEventLoop,
        cancelled: threading.Event,
    ) -> None:
        self._link, self._channel, self._loop, self._cancelled = link, channel, loop, cancelled
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._has_room = asyncio.Event()
        self._end: Exception | None = None
        self._has_moved: asyncio.Future[bool] = loop.create_future()
        self._reading = loop.create_task(self._read_into_buffer())

    def start_agent(self, request: Message) -> None:
        """Start the agent, our helper program on the remote machine, by sending its source code
        followed by `request`.  Return once the agent signals that it is ready.

        The caller must not send file data before then, because the agent would parse it as
        requests.
        """
        # Give a relayed machine the whole agent, of which a login host's relay has a copy.
        is_download = request["t"] == "send" and not self._link.is_relayed
        program = download_program() if is_download else agent_program()
        # Ignore write errors, because `_read_into_buffer` reports the broken connection.
        with suppress(OSError):
            self._channel.write(program + encode_json_line(request))
        data, seconds = b"", max(PYTHON_START_S, self._channel.connect_timeout)
        # Our remote program prints BEGIN when it is ready.  Discard any earlier output, which comes
        # from the user's login scripts.
        while BEGIN not in data:
            data = data[-len(BEGIN) :] + self._next_chunk(seconds)
        rest = data.partition(BEGIN)[2]
        self._unread.appendleft(rest)
        self._unread_bytes += len(rest)

    def read_chunks(self) -> Iterator[bytes]:
        """Yield the remote agent's output in chunks.  The iterator never finishes, so the caller
        must stop when it has read enough.
        """
        while True:
            yield self._next_chunk(self._link.silence)

    def write(self, data: bytes) -> None:
        """Send data to the machine, and block until the send buffer has room again.

        A slow transfer does not time out as long as the machine keeps sending heartbeats.
        """
        with suppress(OSError):
            self._channel.write(data)
        draining = self._loop.create_task(self._flush_send_buffer())
        try:
            self._wait_until(draining.done, self._link.silence)
        finally:
            draining.cancel()
        if self._end is not None and not self._unread:
            raise self._end

    def close(self) -> None:
        """Cancel the background task that reads from the connection."""
        self._reading.cancel()

    def _next_chunk(self, seconds: float) -> bytes:
        """Return the next bytes from the machine.  Raise Fault after `seconds` without progress."""
        self._wait_until(lambda: self._unread, seconds)
        data = self._unread.popleft()
        self._unread_bytes -= len(data)
        self._has_room.set()
        return data

    def _wait_until(self, condition: Callable[[], object], seconds: float) -> None:
        """Run the event loop until the condition is true.

        Raises Fault if the connection transfers nothing for `seconds`.  Time during which this
        process is suspended does not count.
        """
        idle = 0
        _raise_if_cancelled(self._cancelled)
        while not condition():
            if self._end is not None:
                raise self._end
            if idle * POLL_S >= seconds:
                raise self._link.connection_fault(
                    f"file transfer timed out: no data for {seconds:g} s"
                )
            self._has_moved = self._loop.create_future()
            timer = self._loop.call_later(POLL_S, lambda: self._wake_waiter(has_moved=False))
            idle = 0 if self._loop.run_until_complete(self._has_moved) else idle + 1
            timer.cancel()
            _raise_if_cancelled(self._cancelled)

    def _wake_waiter(self, *, has_moved: bool = True) -> None:
        """Wake the read or write that is blocked on this connection, so that it checks again.

        `has_moved` says whether the connection has made progress.
        """
        if not self._has_moved.done():
            self._has_moved.set_result(has_moved)

    async def _flush_send_buffer(self) -> None:
        # Ignore errors, because `_read_into_buffer` reports the broken connection.
        with suppress(Exception):
            await self._channel.drain()
        self._wake_waiter()

    async def _read_into_buffer(self) -> None:
        """Keep buffering the machine's output, and note the reason when the connection ends."""
        try:
            while data := await self._channel.stdout.read(READ_BYTES):
                self._unread.append(data)
                self._unread_bytes += len(data)
                self._wake_waiter()
                while self._unread_bytes > READ_BYTES:
                    self._has_room.clear()
                    await self._has_room.wait()
        except Exception as error:  # noqa: BLE001 - each way to a machine has its own errors
            self._end = self._link.connection_fault(
                f"the transfer broke ({str(error) or repr(error)})"
            )
        else:
            self._end = await self._why_closed()
        self._wake_waiter()

    async def _why_closed(self) -> Exception:
        """Return the error for a transfer that the machine has ended, based on its stderr."""
        stderr = b""
        with suppress(Exception):
            async with asyncio.timeout(0.5):
                while data := await self._channel.stderr.read(4096):
                    stderr = stderr[-4096:] + data
        message = masked_last_line(stderr, self._link.settings.secrets)
        if message.startswith(FAILED):
            return AgentFailed(message.removeprefix(FAILED))
        return self._link.connection_fault("the transfer's connection was closed", message)


def _raise_if_cancelled(cancelled: threading.Event) -> None:
    if cancelled.is_set():
        raise ProviderError("the transfer was cancelled")

"""Runs `exec` in nodes on other machines, through the link that is open already.

A login would take longer than most commands.  `node/exec/tunnels.py` is the other end.  Only a
large copy gets a connection of its own.
"""

import asyncio
import base64
import socket
import threading
import uuid
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.inside import Request, Sync
from cluster_reconciler.executors.node.exec.client import Client, Ended, ExecRequest
from cluster_reconciler.executors.node.exec.tunnels import PIECE_BYTES
from cluster_reconciler.executors.node.frames import CLIENT_POLL_S, FrameKind, is_peer_closed
from cluster_reconciler.executors.node.trees.listing import BadStream
from cluster_reconciler.executors.node.trees.stream import SectionReader
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.exec import ExecSettings, encode_exec_input
from cluster_reconciler.executors.providers.remote.agent.bulk import open_bulk_connection
from cluster_reconciler.executors.providers.remote.agent.link import (
    AgentFailed,
    Link,
    Message,
    await_event,
)
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.transport.channel import Fault

LOGIN_S = 60.0
"""The longest wait for the first connection to a machine.  The client gives up soon afterwards."""
PIECES_AT_ONCE = 24
"""The most data chunks that an `exec` tunnel has in flight in each direction.  More would help with
high latency, but would delay other requests on a slow connection.
"""

_relays: set[asyncio.Task[None]] = set()
"""References to the running relay tasks, because an event loop does not keep its tasks alive."""


async def open_exec(node: RemoteNode, request: Request | Sync) -> socket.socket:
    """Start an exec or a file sync in the node, and return the client's socket to it."""
    link = node.link
    # If the reconciler has only just started, it is still connecting.  Wait for the outcome.
    await await_event(link.tried, LOGIN_S)
    if not link.up.is_set():
        raise ProviderError(link.failure_message())
    folder = f"{link.machine.get('root')}/{node.name}"
    setting = ExecSettings.of(node.session.spec if node.session else None)
    where: ExecRequest = {"folder": folder, "work": f"{folder}/work", "is_remote": True}
    where["env"] = link.address_env_variables()
    try:
        first = encode_exec_input(request, setting, where, compiled=False)
        ours, theirs = socket.socketpair()
    except OSError as error:
        raise ProviderError(
            f"cannot connect to the node: {error}; run `ulimit -a` to check your limits on "
            "processes and open files"
        ) from error

    def relay_over_link() -> None:
        """Start relaying the client's data to and from the node, over the existing connection."""
        task = asyncio.create_task(_TunnelRelay(link, ours).run(first, name=node.name))
        _relays.add(task)
        task.add_done_callback(_relays.discard)

    if isinstance(request, Sync) and request.is_large:
        order = {"t": "sync", "work": where["work"], "home": setting.env.get("HOME")}
        order |= {"path": request.path.hex(), "name": request.name.hex()}
        instead = partial(asyncio.get_running_loop().call_soon_threadsafe, relay_over_link)
        arguments = node, {**order, "is_lenient": request.is_lenient}, Client(ours), instead
        threading.Thread(
            target=_relay_over_new_connection, args=arguments, name="exec", daemon=True
        ).start()
    else:
        relay_over_link()
    return theirs


def _relay_over_new_connection(
    node: RemoteNode, order: Message, client: Client, instead: Callable[[], object]
) -> None:
    """Relay a large file sync between the client and the node's machine, over a dedicated
    connection.  `order` is the request to send to the machine.

    `instead` is a fallback, called if that connection cannot be opened.  If the connection breaks
    later, the client is disconnected so that it retries.
    """
    bulk = None
    try:
        with open_bulk_connection(node.link, order, node.is_leaving) as bulk:
            reader, turn = (
                SectionReader(bulk.read_chunks()),
                client.read_input() if order["name"] else (),
            )
            while True:
                for data in turn:
                    bulk.write(data)
                for data in reader.read_section():
                    client.send(FrameKind.DATA, data)
                turn = client.read_input()
    except (AgentFailed, BadStream) as error:
        client.fail(str(error))
    except Ended, Fault, ProviderError, OSError:
        # If the new connection (`bulk`) never opened, `instead()` uses the existing one.  The user
        # can then still copy files from a host that refuses new logins.
        if bulk is None:
            # Ignore RuntimeError, which means that the provider has closed its event loop.
            with suppress(RuntimeError):
                instead()
                return
    client.connection.close()


class _TunnelRelay:
    """Copies data between a client's socket and a tunnel to the node, until either side closes."""

    def __init__(self, link: Link, client: socket.socket) -> None:
        self._link, self._client, self._key = link, client, uuid.uuid4().hex
        self._tasks: set[asyncio.Task[object]] = set()
        client.setblocking(False)

    async def run(self, first: bytes, **opening: object) -> None:
        """Open the tunnel, send `first`, and then copy data both ways until one side closes."""
        with self._client:
            try:
                # Do not wait for the answer: if opening the tunnel fails, the reads fail too.
                self._send_tunnel_request("open", **opening)
                work = self._copy_output(), self._copy_input(first), self._wait_for_disconnect()
                ends = [*map(asyncio.create_task, work)]
                self._tasks.update(ends)
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, return_exceptions=True)
        with suppress(ProviderError):
            await self._link.ask("tunnel", key=self._key, do="close")

    def _send_tunnel_request(self, do: str, **fields: object) -> asyncio.Task[Message]:
        """Send a request to the remote end of the tunnel, and return an asyncio task for the
        answer.  Requests are sent in the order of the calls.
        """

        def discard_task_if_succeeded(task: asyncio.Task[Message]) -> None:
            """Stop tracking a request's asyncio task, unless it failed or was cancelled."""
            if not task.cancelled() and task.exception() is None:
                self._tasks.discard(task)

        task = asyncio.create_task(self._link.ask("tunnel", key=self._key, do=do, **fields))
        self._tasks.add(task)
        task.add_done_callback(discard_task_if_succeeded)
        return task

    async def _copy_output(self) -> None:
        """Copy the node's output to the client until it ends.

        Several read requests are kept in flight to hide the network's latency.  Each answer that
        comes back full adds one more, up to `PIECES_AT_ONCE`.
        """
        reads = deque(
            [
                self._send_tunnel_request("read"),
                self._send_tunnel_request("read"),
                self._send_tunnel_request("read"),
            ]
        )
        while data := base64.b64decode((await reads.popleft())["data"]):
            await asyncio.get_running_loop().sock_sendall(self._client, data)
            is_growing = len(data) == PIECE_BYTES and len(reads) + 1 < PIECES_AT_ONCE
            reads.extend(self._send_tunnel_request("read") for _ in range(1 + is_growing))

    async def _copy_input(self, first: bytes) -> None:
        """Send `first` to the node, and then the client's input until that ends."""
        writes: deque[asyncio.Task[Message]] = deque()
        async for data in self._input_chunks(first):
            writes.append(self._send_tunnel_request("write", data=base64.b64encode(data).decode()))
            if len(writes) >= PIECES_AT_ONCE:
                await writes.popleft()

    async def _input_chunks(self, first: bytes) -> AsyncIterator[bytes]:
        """Yield `first`, and then the client's input, in chunks of at most `PIECE_BYTES`."""
        for start in range(0, len(first), PIECE_BYTES):
            yield first[start : start + PIECE_BYTES]
        while data := await asyncio.get_running_loop().sock_recv(self._client, PIECE_BYTES):
            yield data

    async def _wait_for_disconnect(self) -> None:
        """Wait until the client disconnects, even if the node is not reading the client's input."""
        while not is_peer_closed(self._client):  # noqa: ASYNC110 - no event tells of it
            await asyncio.sleep(CLIENT_POLL_S)

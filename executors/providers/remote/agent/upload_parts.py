"""Sends a small upload over a machine's main connection, without holding up other requests.

The agent acknowledges each part, so both ends keep hearing from each other.  The number of parts
under way follows the connection's speed, so another node's request waits behind only a few.
"""

import asyncio
import base64
from collections.abc import Callable, Iterator, Mapping

from cluster_reconciler.executors.providers.remote.agent.link import Link, Unreachable
from cluster_reconciler.executors.providers.remote.clock import monotonic

PART_BYTES = 32 * 1024
WINDOW_MIN, WINDOW_MAX, WINDOW_S = 4, 32, 0.5
"""`WINDOW_MIN` parts may be under way, plus as many as were acknowledged in the last `WINDOW_S`.
`WINDOW_MAX` limits the backlog on a fast connection that suddenly slows down.
"""


class UploadPartSender:
    """Sends an upload in small, acknowledged parts over the machine's main connection."""

    def __init__(
        self, link: Link, request: Mapping[str, object], on_progress: Callable[[], None]
    ) -> None:
        self._link, self._on_progress = link, on_progress
        self._name = request["name"]
        self._header: Mapping[str, object] | None = request
        self._connection = link.down_since
        self._under_way: list[asyncio.Task[None]] = []
        self._acknowledged_at: list[float] = []
        self._reply = b""

    async def send_section(self, blocks: Iterator[bytes]) -> bytes:
        """Send an upload's file list or file contents in small parts, and return the reply.

        Raises Unreachable if the connection breaks, and AgentFailed if the machine reports an
        error.
        """
        self._reply = b""
        while block := await asyncio.to_thread(next, blocks, b""):
            for start in range(0, len(block), PART_BYTES):
                while len(self._under_way) >= self._max_parts_in_flight():
                    await self._await_acknowledgement()
                part = self._send_part(block[start : start + PART_BYTES])
                self._under_way.append(asyncio.create_task(part))
        while self._under_way:
            await self._await_acknowledgement()
        return self._reply

    def close(self) -> None:
        """End the upload: cancel its pending requests, and have the machine release its locks."""
        for task in self._under_way:
            if not task.cancel() and not task.cancelled():
                # Retrieve the exception, or asyncio logs it as never retrieved.
                task.exception()
        self._link.notify("end_upload", name=self._name)

    async def _send_part(self, data: bytes) -> None:
        """Send one small piece of the upload, and wait until the machine acknowledges it."""
        # Abort the upload if the connection has broken since it began.  A new connection starts a
        # new helper process on the machine, which knows nothing of the earlier parts.
        if self._link.down_since != self._connection:
            raise Unreachable(self._link.failure_message())
        header, self._header = self._header, None
        answer = await self._link.ask(
            "upload", name=self._name, header=header, data=base64.b64encode(data).decode()
        )
        self._reply += base64.b64decode(answer["reply"])
        self._acknowledged_at.append(monotonic())
        self._on_progress()

    async def _await_acknowledgement(self) -> None:
        """Wait for the next acknowledgement of an uploaded part.

        If several parts have failed, raise the earliest error, because it caused the others.
        """
        await asyncio.wait(self._under_way, return_when=asyncio.FIRST_COMPLETED)
        for task in [task for task in self._under_way if task.done()]:
            self._under_way.remove(task)
            task.result()

    def _max_parts_in_flight(self) -> int:
        """Return how many pieces of the upload may await acknowledgement at the same time.

        The number grows with the rate of recent acknowledgements.
        """
        since = monotonic() - WINDOW_S
        return min(WINDOW_MAX, WINDOW_MIN + sum(at > since for at in self._acknowledged_at))

"""Uses an agent's connection for one large transfer.  `remote/agent/bulk.py` is the other end."""

from __future__ import annotations

import gc
import os
import select
import time
from _thread import allocate_lock, start_new_thread
from contextlib import suppress

from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream
from cluster_reconciler.executors.node.trees.stream import (
    BEAT,
    END,
    encode_uncompressed_block,
    enlarge_pipe,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Iterable, Iterator, NoReturn

BEGIN, FAILED = b"\nthe transfer begins\n", "the transfer has failed: "
"""The markers that the reconciler looks for in a large file transfer: `BEGIN` precedes the data,
and `FAILED` precedes an error message on standard error.
"""


def run_transfer_and_exit(request: dict[str, Any], work: Callable[[BulkPeer], object]) -> NoReturn:
    """Run the transfer function `work`, report any error to the other end, and exit the process."""
    # Turn off garbage collection, which would rescan the file list and free nothing.
    gc.disable()
    try:
        work(BulkPeer(request["silence"]))
    except (OSError, ImportError, RecursionError, BadStream) as error:
        line = " ".join(str(error).splitlines())
        os.write(2, f"\n{FAILED}{line}\n".encode("utf-8", "replace"))
    os._exit(0)


class BulkPeer:
    """The node's end of a connection that carries one large file transfer, over non-blocking
    standard input and output.

    A thread sends heartbeats, so that the other end does not time out during slow work.  This
    process exits when the other end is gone.
    """

    def __init__(self, silence: float) -> None:
        self._silence, self._writing = silence, allocate_lock()
        enlarge_pipe(0)
        self.write(BEGIN)
        start_new_thread(self._send_heartbeats, ())

    def read_pieces(self) -> Iterator[bytes]:
        """Yield the bytes that the other end sends, and exit the process at the end of the
        input."""
        while True:
            self._wait_for_io_or_exit([0], [])
            with suppress(BlockingIOError):
                yield os.read(0, PIECE_BYTES) or os._exit(0)

    def write(self, block: bytes) -> None:
        """Send `block` to the other end of the transfer.  Pass only whole protocol blocks, because
        another thread may insert a heartbeat between two calls.
        """
        rest = memoryview(block)
        with self._writing:
            while rest:
                self._wait_for_io_or_exit([], [1])
                with suppress(BlockingIOError):
                    rest = rest[os.write(1, rest) :]

    def send_section(self, blocks: Iterable[bytes]) -> None:
        """Send each block with a length prefix, and then an end marker.  A process that only
        forwards the blocks can thus find their end without understanding them.
        """
        for block in blocks:
            self.write(encode_uncompressed_block(block))
        self.write(END)

    def _wait_for_io_or_exit(self, reads: list[int], writes: list[int]) -> None:
        """Wait until one of these descriptors is ready, or exit the process after a timeout."""
        # Exit after a long silence, because sshd may take hours to notice a broken connection.
        if not any(select.select(reads, writes, [], 6 * self._silence)):
            os._exit(0)

    def _send_heartbeats(self) -> None:
        with suppress(OSError):
            while True:
                time.sleep(self._silence / 5)
                self.write(BEAT)
        os._exit(0)

"""The client's side of a `cp` that sends only what the target lacks; see `node/sync.py`."""

import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from time import monotonic, sleep

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import CopyResult
from cluster_reconciler.actors.runs.control.errors import (
    ControlError,
    NodeConnectionLost,
    NodeError,
    RequestRefused,
)
from cluster_reconciler.executors.inside import Read, Sync, Visit, Write
from cluster_reconciler.executors.node.sync import (
    CopyEndpoint,
    Sender,
    copy_name,
    describe_os_error,
)
from cluster_reconciler.executors.node.trees.listing import BadStream, Changed
from cluster_reconciler.executors.node.trees.stream import BEAT

SMALL_BYTES_MAX = 128 * 1024
"""The largest file copy, in bytes, that uses the existing connection to the node.

Larger copies open their own connection, so that they do not delay the node's heartbeats.
"""
RECONNECT_S, RETRY_S = 60.0, 1.0
"""The retry timing for a file copy that has lost its connection, in seconds: how long to keep
trying without progress, and the pause between tries.
"""
CHANGES_MAX = 3
BEAT_S = 1.0

Open = Callable[[Sync], AbstractContextManager[Visit]]


class _Large(Exception):
    """Signals that a file copy should start over on a connection of its own, because it has too
    much data for the connection shared with other traffic to the node.
    """


@contextmanager
def _send_heartbeats(session: Visit) -> Iterator[None]:
    """Keep the session alive during the `with` block, by sending heartbeats from a background
    thread.

    Without them, the node would assume a lost connection while this side is busy listing or reading
    files.
    """
    done = threading.Event()

    def send_until_done() -> None:
        while not done.wait(BEAT_S) and session.send(BEAT):
            pass

    threading.Thread(target=send_until_done, name="beat", daemon=True).start()
    try:
        yield
    finally:
        done.set()


class IncrementalNodeCopy:
    """Copies files to or from one node incrementally, like rsync.

    The copy starts over if the connection breaks or a source file changes.  It also starts over, on
    a connection of its own, if there turns out to be a lot of data.  Files that have already
    arrived are not sent again.
    """

    def __init__(
        self, node: str, request: Read | Write, local: str, progress: Callable[[int], object]
    ) -> None:
        self._node, self._local, self._progress = node, local, progress
        name = os.fsencode(copy_name(local)) if isinstance(request, Write) else b""
        self._request, self._copy = (
            Sync(request.path, name),
            CopyEndpoint(self._count_bytes_and_check_limit),
        )
        self._sender: Sender | None = None
        self._bytes, self._has_begun = 0, False

    def run(self, opened: Open, may_retry: Callable[[], bool]) -> CopyResult | None:
        """Copy the files and return the result, or raise ControlError.

        `opened(request)` opens a session on the node.  After a lost connection, the copy is retried
        only if `may_retry()` is true.

        Docker, plug-in providers and older reconcilers cannot copy incrementally.  The result is
        then None, and the caller must fall back to a tar stream.
        """
        copy, changes, most, until = self._copy, 0, -1, 0.0
        while True:
            try:
                if not (failed := self._copy_once(opened)):
                    return CopyResult(self._node, copy.files, copy.size, None, copy.unchanged or 0)
                changes, self._sender = changes + 1, None
                lasting = [failure for failure in failed if not isinstance(failure, Changed)]
                if lasting or changes >= CHANGES_MAX:
                    more = f"; {len(failed) - 1} more files were not copied" if failed[1:] else ""
                    raise NodeError(f"{self._node}: {(lasting or failed)[0]}{more}")
                self._request = replace(self._request, is_lenient=True)
            except _Large:
                self._request = replace(self._request, is_large=True)
            except ControlError as error:
                if isinstance(error, RequestRefused) and not self._has_begun:
                    return None
                # A retry cannot fix a refusal or an error on the node, except a lost connection.
                if isinstance(error, RequestRefused | NodeError) and not isinstance(
                    error, NodeConnectionLost
                ):
                    raise
                if isinstance(error, NodeConnectionLost) and copy.progress.size > most:
                    most, until = copy.progress.size, monotonic() + RECONNECT_S
                # Do not retry once all data has been sent, because the copy may have completed.  As
                # with `cp -r`, a second copy would then put the folder inside the first copy.
                if copy.is_sent or monotonic() > until or not may_retry():
                    raise
                sleep(RETRY_S)

    def _copy_once(self, opened: Open) -> list[OSError]:
        """Connect to the node, try the copy once, and return the errors of files not copied."""
        request, self._copy.is_sent = self._request, False
        try:
            with opened(request) as session, _send_heartbeats(session):
                self._has_begun = True
                pieces = self._track_progress(d for _, d in session.output())
                send = partial(self._send_blocks, session)
                if request.name:
                    self._sender = self._sender or Sender(
                        self._local, is_lenient=request.is_lenient
                    )
                    return self._copy.send(self._sender, pieces, send)
                name = copy_name(os.fsdecode(request.path))
                return self._copy.receive(self._local, name, pieces, send)
        except OSError as error:
            raise NodeError(f"{self._node}: {describe_os_error(error)}") from None
        except BadStream as error:
            raise NodeError(
                f"{self._node}: the copy failed, because the node sent invalid data: {error}"
            ) from None

    def _send_blocks(self, session: Visit, blocks: Iterable[bytes]) -> None:
        """Send these chunks of a file transfer to the node, followed by end-of-file."""
        if all(map(session.send, self._track_progress(blocks))):
            session.end_input()
        elif self._request.name:
            # This is an upload, and the node has stopped accepting data.  Read the rest of the
            # session's output, so that the node's error is raised.
            for _ in session.output():
                pass

    def _track_progress(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks unchanged, reporting the copy's progress before each one."""
        for piece in pieces:
            # While `unchanged` is None, the two sides are still exchanging their file lists.  Count
            # only those bytes here, because `CopyEndpoint` counts the files' contents.
            if self._copy.unchanged is None:
                self._count_bytes_and_check_limit(len(piece))
            self._progress(self._copy.progress.size)
            yield piece

    def _count_bytes_and_check_limit(self, size: int) -> None:
        """Count transferred bytes, and raise `_Large` if too many use the shared connection.

        The copy then starts over on a connection of its own.
        """
        self._bytes += size
        if self._bytes > SMALL_BYTES_MAX and not self._request.is_large:
            raise _Large

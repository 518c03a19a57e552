"""The client side of `exec` and `cp`, for one node or for many nodes at a time."""

import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from io import BytesIO
from time import monotonic
from typing import IO, Protocol, TypeVar

from msgspec.structs import replace

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.reports import CopyResult, ExecResult
from cluster_reconciler.actors.control.errors import (
    ControlError,
    NodeConnectionLost,
    NodeError,
    RequestRefused,
)
from cluster_reconciler.executors import inside
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.inside import Visit, VisitFailed
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import is_pool_name
from cluster_reconciler.messages.pools import USE_LASTS

PIECE_BYTES = 64 * 1024
COMMAND_BYTES_MAX = 128 * 1024
OPENING_MAX = 8
"""The maximum number of exec sessions that a client opens concurrently.

This is far below the reconciler's connection limit, so that other clients are not disconnected.
"""
TIDY_S = 2.0
"""The seconds that an interrupted copy gets to clean up."""
SIGNAL_S = 1.0
"""The seconds that a timed-out command gets to exit after each signal."""
REPORT_USE_S = USE_LASTS.total_seconds() / 3
"""The seconds between a session's reports that its reused machine is not idle."""

T = TypeVar("T")
Progress = Callable[[int], object]


class TimeIsUp(NodeError):
    """Raised when a command or file copy on a node is stopped because it exceeded its timeout."""


class RequestChannel(Protocol):
    """Carries requests to a run's reconciler, on this machine or on a controller."""

    name: str

    def hint(self, verb: str, *words: str) -> str:
        """Format a subcommand for this run as the user would type it, in backticks."""

    def has_ended(self) -> bool:
        """Return whether the run has ended."""

    def ask(self, request: protocol.Request, kind: type[T]) -> T:
        """Send a request, and return its answer, which must be a `kind`.  Raises ControlError."""


class ClientSessions:
    """Manages the sessions that one `exec`, copy or port forward opens on nodes.

    It is thread-safe.  Methods raise ControlError.
    """

    def __init__(self, run: RequestChannel, timeout: timedelta | None = None) -> None:
        """Start with no sessions.  `timeout` applies to each session separately."""
        self.run, self._timeout = run, timeout
        self._sessions: set[Visit] = set()
        self._opening = threading.Semaphore(OPENING_MAX)
        self._is_closed = self.is_interrupted = False

    def members(self, name: str) -> protocol.Members:
        """Return the nodes of the named group, or just the named node."""
        return self.run.ask(protocol.Resolve(name), protocol.Members)

    def only_node(self, name: str) -> str:
        """Resolve the name to a single node.  Raises RequestRefused for a group with several."""
        first, *others = self.members(name).nodes
        if others:
            raise RequestRefused(f"{name} is a group; name one of its nodes, such as {first}")
        return first

    @contextmanager
    def open(
        self, node: str, request: inside.Request | inside.Sync, spent: float = 0.0
    ) -> Iterator[Visit]:
        """Start `request`, such as a command or a file copy, on the node, and yield its session.

        The session is closed when the `with` block ends.  A timeout or a call to `close` ends it
        sooner.  On a retry, pass the seconds already used as `spent`, and they are deducted from
        the timeout.
        """
        with self._opening:
            self._refuse_if_closed(node)
            session = Visit(self.run.ask(protocol.Open(node, request), socket.socket))
        self._sessions.add(session)
        ended = threading.Event()
        try:
            if is_pool_name(group_of(node)):
                in_background(self._report_use, node, ended)
            with session, _limited(session, node, request, self._timeout, spent):
                self._refuse_if_closed(node)
                yield session
        except VisitFailed as error:
            kind = NodeConnectionLost if isinstance(error, inside.VisitBroken) else NodeError
            raise kind(f"{node}: {error}") from None
        finally:
            ended.set()
            self._sessions.discard(session)

    def _report_use(self, node: str, ended: threading.Event) -> None:
        """Keep `idle_timeout` from ending the node's machine until `ended` is set.

        The reports stop with this process, so a client that is gone keeps no machine billing.
        """
        while not ended.wait(REPORT_USE_S):
            with self._opening, suppress(ControlError):
                self.members(node)

    def _refuse_if_closed(self, node: str) -> None:
        if self._is_closed:
            raise NodeError(f"{node}: not begun, because the call was interrupted")

    def interrupt(self) -> bool:
        """Send SIGINT to the commands that this object has started on nodes, and refuse new
        sessions.

        Return whether any command was running.  This does not block.
        """
        self._is_closed = self.is_interrupted = True
        for session in (running := self._sessions.copy()):
            in_background(session.signal, "INT")
        return bool(running)

    def close(self) -> None:
        """Close all sessions, and refuse new ones."""
        self._is_closed = True
        for session in self._sessions.copy():
            session.close()

    def each(self, nodes: Sequence[str], work: Callable[[str], T], parallel: int) -> list[T]:
        """Call `work(node)` for each node on up to `parallel` threads, and return the results in
        the order of `nodes`.

        If any call raises an exception, all sessions are closed and the first exception is
        re-raised.
        """
        waiting = iter(nodes)
        results = dict[str, T]()
        errors: list[BaseException] = []

        def serve(ended: threading.Event) -> None:
            try:
                for node in waiting:
                    results[node] = work(node)
            except BaseException as error:  # noqa: BLE001 - raised below
                errors.append(error)
                self.close()
            ended.set()

        # Events, because a thread counts as ended once a signal has interrupted its `join`.
        ends = [threading.Event() for _ in nodes[:parallel]]
        try:
            for end in ends:
                in_background(serve, end)
            for end in ends:
                end.wait()
        except BaseException:
            self.close()
            deadline = monotonic() + TIDY_S
            for end in ends:
                end.wait(max(0.0, deadline - monotonic()))
            raise
        if errors:
            raise errors[0]
        return [results[node] for node in nodes]

    def execute(
        self,
        node: str,
        request: inside.Run,
        source: Iterable[bytes],
        take: Callable[[bool, bytes], object],
        during: Callable[[Visit], AbstractContextManager[object]] = nullcontext,
    ) -> ExecResult:
        """Run a command on the node, with `source` as its standard input.

        Each chunk of output is passed to `take(is_stderr, data)`.  The context manager
        `during(session)` is active while the command runs.  A timeout is reported in the result,
        not raised.
        """
        faults: list[Exception] = []
        try:
            with self.open(node, request) as session, during(session):
                in_background(feed, session, source, faults)
                for is_error, data in session.output():
                    take(is_error, data)
        except TimeIsUp as error:
            return ExecResult(node, None, error=str(error), timed_out=True)
        except NodeError:
            if faults:
                raise NodeError(f"{node}: the input cannot be read: {faults[0]}") from faults[0]
            raise
        return ExecResult(node, session.code)

    def capture(
        self,
        node: str,
        request: inside.Run,
        source: Iterable[bytes],
        stdout: IO[bytes] | None = None,
        stderr: IO[bytes] | None = None,
    ) -> ExecResult:
        """Run a command, writing its output to the given files or else capturing it in the
        result.
        """
        kept = BytesIO(), BytesIO()
        files = stdout or kept[0], stderr or kept[1]
        result = self.execute(node, request, source, lambda is_error, x: files[is_error].write(x))
        out, errors = (buffer.getvalue().decode("utf-8", "replace") for buffer in kept)
        return replace(result, stdout=out, stderr=errors)

    def copy_each(
        self, nodes: Sequence[str], work: Callable[[str], CopyResult], parallel: int
    ) -> list[CopyResult]:
        """Run the copy `work` for each node, recording failures in the results instead of
        raising.
        """

        def tried(node: str) -> CopyResult:
            try:
                return work(node)
            except ControlError as error:
                return CopyResult(node, error=why_failed(node, error))

        return self.each(nodes, tried, parallel)

    def upload(self, node: str, source: str, target: str, progress: Progress = int) -> CopyResult:
        """Copy a file or folder of this machine to a node."""
        request = inside.Write(_encoded(target or "."))
        if result := self._sync(node, request, source, progress):
            return result
        with self.open(node, request) as session:
            return CopyResult(node, *session.send_files(source, progress))

    def download(self, node: str, source: str, target: str, progress: Progress = int) -> CopyResult:
        """Copy a file or folder of a node to this machine."""
        request = inside.Read(_encoded(source or "."))
        if result := self._sync(node, request, target, progress):
            return result
        with self.open(node, request) as session:
            return CopyResult(node, *session.receive_files(request.path, target, progress))

    def _sync(
        self, node: str, request: inside.Read | inside.Write, local: str, progress: Progress
    ) -> CopyResult | None:
        from cluster_reconciler.actors.control.client import sync  # noqa: PLC0415 - slow for `exec`

        began = monotonic()
        limit = self._timeout or timedelta.max

        def may_retry() -> bool:
            return not self._is_closed and monotonic() - began < limit.total_seconds()

        copy = sync.NodeCopy(node, request, local, progress)
        return copy.run(lambda asked: self.open(node, asked, monotonic() - began), may_retry)


def command_of(arguments: Sequence[str], terminal: inside.Terminal | None = None) -> inside.Run:
    """Build the request that runs this command.  Raises RequestRefused if it cannot be sent."""
    encoded = tuple(map(_encoded, arguments))
    if sum(len(argument) + 1 for argument in encoded) > COMMAND_BYTES_MAX:
        raise RequestRefused(
            f"the command is longer than {COMMAND_BYTES_MAX // 1024} KiB; "
            "pass the data as its input, or copy a file"
        )
    return inside.Run(encoded, terminal)


def why_failed(node: str, error: ControlError) -> str:
    """Return the error's message, prefixed with the node's name unless it already starts
    with it.
    """
    return str(error) if str(error).startswith(node) else f"{node}: {error}"


def refuse_missing(source: str) -> None:
    """Raise RequestRefused if the local source of a copy is missing or inaccessible."""
    try:
        os.stat(source)
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise RequestRefused(f"{source} cannot be copied: {cause}") from None


def folder_for(node: str, target: str) -> str:
    """Create the folder `<target>/<node>/` and return its path, or raise NodeError.

    When files are copied from all nodes of a group, each node's files go into such a folder.
    """
    folder = os.path.join(target, node.replace("/", "%2F"), "")
    try:
        os.makedirs(folder, exist_ok=True)
    except OSError as error:
        raise NodeError(f"{node}: {folder} cannot be made: {error.strerror}") from None
    return folder


def feed(session: Visit, source: Iterable[bytes], faults: list[Exception]) -> None:
    """Send the chunks of `source` to the standard input of a session on a node, followed by
    end-of-file.

    If `source` raises an exception, append it to `faults` and close the session.  No end-of-file is
    sent then, so the node cannot mistake the partial input for the whole.
    """
    try:
        if all(map(session.send, source)):
            session.end_input()
    except Exception as error:  # noqa: BLE001 - the reader of the output reports it
        faults.append(error)
        session.close()


def in_background(work: Callable[..., object], *arguments: object) -> threading.Thread:
    """Run `work` on a daemon thread, since it may wait for input that never comes."""
    thread = threading.Thread(target=work, args=arguments, name="exec", daemon=True)
    thread.start()
    return thread


def _encoded(text: str) -> bytes:
    with suppress(UnicodeError):
        if b"\0" not in (encoded := os.fsencode(text)):
            return encoded
    raise RequestRefused(f"{text!r} has a character that no argument or file name can have")


@contextmanager
def _limited(
    session: Visit, node: str, request: object, timeout: timedelta | None, spent: float
) -> Iterator[None]:
    """Limit how long the block may take: on a timeout, end the session and raise TimeIsUp.

    `spent` is the number of seconds of `timeout` that earlier tries have already used.
    """
    if timeout is None:
        yield
        return
    is_up = threading.Event()
    has_ended = threading.Event()

    def end() -> None:
        is_up.set()
        # A command may ignore a hang-up, and would then go on.
        for name in ("TERM", "KILL") if isinstance(request, inside.Run) else ():
            in_background(session.signal, name)
            if has_ended.wait(SIGNAL_S):
                break
        session.close()

    timer = threading.Timer(min(timeout.total_seconds() - spent, threading.TIMEOUT_MAX), end)
    timer.daemon = True
    timer.start()
    try:
        yield
    except VisitFailed:
        if not is_up.is_set():
            raise
    finally:
        timer.cancel()
        has_ended.set()
    if is_up.is_set() and (session.code is None or isinstance(request, inside.Run)):
        raise TimeIsUp(f"{node}: stopped after {format_duration(timeout)}; allow a longer timeout")

"""The client side of `exec` and `cp`, for one node or for many nodes at a time."""

import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from io import BytesIO
from time import monotonic
from typing import IO, Protocol

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.reports import CopyResult, ExecResult
from cluster_reconciler.actors.runs.control.errors import (
    ControlError,
    NodeConnectionLost,
    NodeError,
    RequestRefused,
)
from cluster_reconciler.executors import inside
from cluster_reconciler.executors.inside import Visit, VisitFailed
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import is_pool_name
from cluster_reconciler.messages.pools import IN_USE_GRACE
lazy from cluster_reconciler.actors.runs.control.client import sync

PIECE_BYTES = 64 * 1024
COMMAND_BYTES_MAX = 128 * 1024
OPENING_MAX = 8
"""The maximum number of exec sessions that a client opens concurrently.

This is far below the reconciler's connection limit, so that other clients are not disconnected.
"""
CLEANUP_TIMEOUT_S = 2.0
"""The seconds that an interrupted copy gets to clean up."""
SIGNAL_GRACE_S = 1.0
"""The seconds that a timed-out command gets to exit after each signal."""
REPORT_USE_S = IN_USE_GRACE.total_seconds() / 3
"""The seconds between a session's reports that its reused machine is not idle."""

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

    def ask[T](self, request: protocol.Request, kind: type[T]) -> T:
        """Send a request, and return its answer, which must be a `kind`.  Raises ControlError."""


class ClientSessions:
    """Runs commands, copies files and forwards ports on a run's nodes, for one caller.

    A session is the connection to one node for one such action.  This class is thread-safe, and its
    methods raise ControlError.
    """

    def __init__(self, run: RequestChannel, timeout: timedelta | None = None) -> None:
        """Start with no sessions.  `timeout` applies to each session separately."""
        self.run, self._timeout = run, timeout
        self._sessions: set[Visit] = set()
        self._opening = threading.Semaphore(OPENING_MAX)
        self._is_closed = self.is_interrupted = False

    def resolve_nodes(self, name: str) -> protocol.Members:
        """Return the nodes of the named group, or just the named node."""
        return self.run.ask(protocol.Resolve(name), protocol.Members)

    def resolve_single_node(self, name: str) -> str:
        """Resolve the name to a single node.  Raises RequestRefused for a group with several."""
        first, *others = self.resolve_nodes(name).nodes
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
                start_daemon_thread(self._keep_machine_in_use, node, ended)
            with session, _session_timeout(session, node, request, self._timeout, spent):
                self._refuse_if_closed(node)
                yield session
        except VisitFailed as error:
            kind = NodeConnectionLost if isinstance(error, inside.VisitBroken) else NodeError
            raise kind(f"{node}: {error}") from None
        finally:
            ended.set()
            self._sessions.discard(session)

    def _keep_machine_in_use(self, node: str, ended: threading.Event) -> None:
        """Query the node regularly until `ended` is set, so its machine is not released as idle.

        The queries stop if this process dies, so a dead client does not keep a machine rented.
        """
        while not ended.wait(REPORT_USE_S):
            with self._opening, suppress(ControlError):
                self.resolve_nodes(node)

    def _refuse_if_closed(self, node: str) -> None:
        if self._is_closed:
            raise NodeError(
                f"{node}: the command was not started, because the call was interrupted"
            )

    def interrupt(self) -> bool:
        """Send SIGINT to the commands that this object has started on nodes, and start no more.

        Return whether any command was running.  This does not block.
        """
        self._is_closed = self.is_interrupted = True
        for session in (running := self._sessions.copy()):
            start_daemon_thread(session.signal, "INT")
        return bool(running)

    def close(self) -> None:
        """Close all connections that this object has opened to nodes, and refuse new ones."""
        self._is_closed = True
        for session in self._sessions.copy():
            session.close()

    def map_nodes[T](
        self, nodes: Sequence[str], work: Callable[[str], T], parallel: int
    ) -> list[T]:
        """Call `work(node)` for each node on up to `parallel` threads, and return the results in
        the order of `nodes`.

        If any call raises an exception, all sessions are closed and the first exception is
        re-raised.
        """
        waiting = iter(nodes)
        results = dict[str, T]()
        errors: list[BaseException] = []

        def process_nodes(ended: threading.Event) -> None:
            """Call `work` for nodes from the shared queue until none is left or a call fails."""
            try:
                for node in waiting:
                    results[node] = work(node)
            except BaseException as error:  # noqa: BLE001 - raised below
                errors.append(error)
                self.close()
            ended.set()

        # Wait on events instead of `join`, because Python treats a thread as ended once a signal
        # has interrupted its `join`.
        ends = [threading.Event() for _ in nodes[:parallel]]
        try:
            for end in ends:
                start_daemon_thread(process_nodes, end)
            for end in ends:
                end.wait()
        except BaseException:
            self.close()
            deadline = monotonic() + CLEANUP_TIMEOUT_S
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
                start_daemon_thread(feed_stdin, session, source, faults)
                for is_error, data in session.output():
                    take(is_error, data)
        except TimeIsUp as error:
            return ExecResult(node, None, error=str(error), timed_out=True)
        except NodeError:
            if faults:
                raise NodeError(
                    f"{node}: the command's input cannot be read: {faults[0]}"
                ) from faults[0]
            raise
        return ExecResult(node, session.code)

    def execute_and_capture(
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

    def copy_for_each_node(
        self, nodes: Sequence[str], work: Callable[[str], CopyResult], parallel: int
    ) -> list[CopyResult]:
        """Call `work(node)` to copy files for each node, and report failures in the results."""

        def try_copy(node: str) -> CopyResult:
            """Copy files to or from one node, and turn a ControlError into a failed result."""
            try:
                return work(node)
            except ControlError as error:
                return CopyResult(node, error=error_with_node_name(node, error))

        return self.map_nodes(nodes, try_copy, parallel)

    def upload(self, node: str, source: str, target: str, progress: Progress = int) -> CopyResult:
        """Copy a file or folder of this machine to a node."""
        request = inside.Write(_encode_argument(target or "."))
        if result := self._copy_incrementally(node, request, source, progress):
            return result
        with self.open(node, request) as session:
            return CopyResult(node, *session.send_files(source, progress))

    def download(self, node: str, source: str, target: str, progress: Progress = int) -> CopyResult:
        """Copy a file or folder of a node to this machine."""
        request = inside.Read(_encode_argument(source or "."))
        if result := self._copy_incrementally(node, request, target, progress):
            return result
        with self.open(node, request) as session:
            return CopyResult(node, *session.receive_files(request.path, target, progress))

    def _copy_incrementally(
        self, node: str, request: inside.Read | inside.Write, local: str, progress: Progress
    ) -> CopyResult | None:
        """Copy to or from a node only what the target lacks, or return None if unsupported."""
        began = monotonic()
        limit = self._timeout or timedelta.max

        def may_retry() -> bool:
            """Return whether the copy has time left, and has not been interrupted."""
            return not self._is_closed and monotonic() - began < limit.total_seconds()

        copy = sync.IncrementalNodeCopy(node, request, local, progress)
        return copy.run(lambda asked: self.open(node, asked, monotonic() - began), may_retry)


def command_request(
    arguments: Sequence[str], terminal: inside.Terminal | None = None
) -> inside.Run:
    """Build the request that runs this command.  Raises RequestRefused if it cannot be sent."""
    encoded = tuple(map(_encode_argument, arguments))
    if sum(len(argument) + 1 for argument in encoded) > COMMAND_BYTES_MAX:
        raise RequestRefused(
            f"the command is longer than {COMMAND_BYTES_MAX // 1024} KiB; "
            "pass the data as its input, or copy a file"
        )
    return inside.Run(encoded, terminal)


def error_with_node_name(node: str, error: ControlError) -> str:
    """Return the error's message, prefixed with the node's name unless it already starts
    with it.
    """
    return str(error) if str(error).startswith(node) else f"{node}: {error}"


def require_copy_source(source: str) -> None:
    """Raise RequestRefused if the local source of a copy is missing or inaccessible."""
    try:
        os.stat(source)
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise RequestRefused(f"{source} cannot be copied: {cause}") from None


def make_node_folder(node: str, target: str) -> str:
    """Create the folder `<target>/<node>/` and return its path, or raise NodeError.

    When files are copied from all nodes of a group, each node's files go into such a folder.
    """
    folder = os.path.join(target, node.replace("/", "%2F"), "")
    try:
        os.makedirs(folder, exist_ok=True)
    except OSError as error:
        raise NodeError(f"{node}: cannot create {folder}: {error.strerror}") from None
    return folder


def feed_stdin(session: Visit, source: Iterable[bytes], faults: list[Exception]) -> None:
    """Send the chunks of `source` to a node as standard input, followed by end-of-file.

    If `source` raises an exception, append it to `faults` and close the session.  No end-of-file is
    sent then, so the node cannot mistake the partial input for the whole.
    """
    try:
        if all(map(session.send, source)):
            session.end_input()
    except Exception as error:  # noqa: BLE001 - the reader of the output reports it
        faults.append(error)
        session.close()


def start_daemon_thread(work: Callable[..., object], *arguments: object) -> threading.Thread:
    """Run `work` on a daemon thread, since it may wait for input that never comes."""
    thread = threading.Thread(target=work, args=arguments, name="exec", daemon=True)
    thread.start()
    return thread


def _encode_argument(text: str) -> bytes:
    """Encode an argument or path as bytes for a node, or raise RequestRefused if it is invalid."""
    with suppress(UnicodeError):
        if b"\0" not in (encoded := os.fsencode(text)):
            return encoded
    raise RequestRefused(
        f"invalid argument or file name: {text!r} contains a NUL or an unencodable character"
    )


@contextmanager
def _session_timeout(
    session: Visit, node: str, request: object, timeout: timedelta | None, spent: float
) -> Iterator[None]:
    """Stop the command or copy on the node and raise TimeIsUp, if the block exceeds `timeout`.

    `spent` is the number of seconds of `timeout` that earlier tries have already used.
    """
    if timeout is None:
        yield
        return
    is_up = threading.Event()
    has_ended = threading.Event()

    def on_timeout() -> None:
        """Stop any command on the node with SIGTERM and then SIGKILL, and close the connection."""
        is_up.set()
        # Signal the command before closing the session, because the command may ignore a hang-up.
        for name in ("TERM", "KILL") if isinstance(request, inside.Run) else ():
            start_daemon_thread(session.signal, name)
            if has_ended.wait(SIGNAL_GRACE_S):
                break
        session.close()

    timer = threading.Timer(min(timeout.total_seconds() - spent, threading.TIMEOUT_MAX), on_timeout)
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
        raise TimeIsUp(
            f"{node}: the command was stopped after {format_duration(timeout)}; "
            "allow a longer timeout"
        )

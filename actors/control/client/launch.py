"""Starts a reconciler that has no terminal and holds no pipe of its caller."""

import json
import os
import select
import selectors
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec

from cluster_reconciler.actors.control.api.reports import ErrorReport, Quote
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.executors.redaction import handed_over

PROGRAM = (sys.executable, "-P", "-m", "cluster_reconciler")
STARTED = "started"
"""What the reconciler reports if there is no error."""
_ASKS, _YES = b"\0", b"y"
"""The first begins a line with a quote, to which the second agrees."""

T = TypeVar("T")


def report_of(arguments: Sequence[str], kind: type[T]) -> T:
    """Run a verb in a process of its own, and return what it prints.  Raises ControlError."""
    command = [*PROGRAM, arguments[0], "--json", *arguments[1:]]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    try:
        last = done.stdout.strip().rpartition(b"\n")[2]  # A plug-in may print.
        report: T | ErrorReport = msgspec.json.decode(last, type=kind | ErrorReport)
    except msgspec.DecodeError:
        raise ControlError(done.stderr.decode(errors="replace").strip()) from None
    if isinstance(report, ErrorReport):
        raise RequestRefused(report.error)
    return report


class Launch:
    """A new reconciler.  It reports over a socket what its start costs, and whether it worked."""

    def __init__(self, arguments: Sequence[str]) -> None:
        """`arguments` are options of `up`.  Raises OSError."""
        self._socket, theirs = socket.socketpair()
        nowhere, secrets = subprocess.DEVNULL, handed_over.HELD
        arguments = ["--handed-over", *arguments] if secrets else arguments
        try:
            self._process = subprocess.Popen(
                [*PROGRAM, "up", "--service", f"--report-to={theirs.fileno()}", *arguments],
                stdin=subprocess.PIPE if secrets else nowhere,
                stdout=nowhere,
                stderr=nowhere,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        except BaseException:
            self._socket.close()
            raise
        finally:
            theirs.close()
        if self._process.stdin:
            with suppress(OSError), self._process.stdin as pipe:  # `error` tells of an early end.
                pipe.write(json.dumps(msgspec.to_builtins(secrets)).encode())
        self.pid = self._process.pid
        threading.Thread(target=self._process.wait, name="reconciler", daemon=True).start()

    def error(self, seconds: float, agree: Callable[[Quote], None] = lambda _: None) -> str | None:
        """Why it has not started.  None: it has, or it needs more time.  Call it once.  If `agree`
        raises, the reconciler ends without having rented."""
        with self._socket, self._socket.makefile("rb") as reports:
            while True:
                if not self._has_news(seconds):
                    return None
                if not (first := reports.readline()).startswith(_ASKS):
                    break
                try:
                    agree(msgspec.json.decode(first[1:], type=Quote))
                except BaseException:
                    with suppress(OSError):
                        self._socket.shutdown(socket.SHUT_WR)
                    self._has_news(10.0)  # It reports when it has given the run's folder back.
                    raise
                with suppress(OSError):
                    self._socket.sendall(_YES)
            said = (first + reports.read()).decode(errors="replace")
        if said == STARTED:
            return None
        return said or "the reconciler has ended during its start; try `up --service` to see why"

    def _has_news(self, seconds: float) -> bool:
        with selectors.DefaultSelector() as waiting:
            waiting.register(self._socket, selectors.EVENT_READ)
            return bool(waiting.select(min(max(0.0, seconds), 3600)))


def take_secrets() -> None:
    """For a new reconciler that is started with `--handed-over`."""
    handed_over.take(msgspec.convert(json.load(sys.stdin), handed_over.Secrets))


class StartReport:
    """The new reconciler's end of that socket."""

    def __init__(self, pipe: int | None) -> None:
        """None: nobody listens."""
        self._pipe = pipe
        if pipe is not None:
            os.set_inheritable(pipe, False)

    def is_agreed(self, quote: Quote, is_over: Callable[[], bool]) -> bool:
        """Ask the caller, until it answers or ends, or `is_over`."""
        assert self._pipe is not None, "somebody listens, and the start is not over"
        with suppress(OSError):
            with open(self._pipe, "wb", closefd=False) as file:
                file.write(_ASKS + msgspec.json.encode(quote) + b"\n")
            return has_input(self._pipe, is_over) and os.read(self._pipe, 1) == _YES
        return False

    def send(self, text: str) -> None:
        """`STARTED`, or an error.  Only the first call counts."""
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            with suppress(OSError), open(pipe, "wb") as file:
                file.write(text.encode(errors="replace"))


def has_input(descriptor: int, is_over: Callable[[], bool]) -> bool:
    """Wait for something to read.  False: `is_over` came first."""
    while not is_over():
        if select.select([descriptor], [], [], 0.1)[0]:
            return not is_over()
    return False

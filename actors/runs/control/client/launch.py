"""Starts a background reconciler, detached from the caller's terminal and pipes."""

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

import msgspec

from cluster_reconciler.actors.runs.control.api.reports import ErrorReport, Quote
from cluster_reconciler.actors.runs.control.client import standby
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.executors.redaction import handed_over

PROGRAM = (sys.executable, "-P", "-m", "cluster_reconciler")
STARTED = "started"
"""The message with which a new reconciler reports a successful start."""
_QUOTE_PREFIX, _YES = b"\0", b"y"
"""The protocol bytes for confirming a price: the prefix with which a new reconciler sends a quote
to the process that launched it, and the reply that accepts the quote.
"""


def run_subcommand_for_report[T](arguments: Sequence[str], kind: type[T]) -> T:
    """Run a subcommand in a subprocess, and return its JSON report.  Raises ControlError."""
    command = [*PROGRAM, arguments[0], "--json", *arguments[1:]]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    try:
        # Parse only the last line, because a plug-in may print to stdout too.
        last = done.stdout.strip().rpartition(b"\n")[2]
        report: T | ErrorReport = msgspec.json.decode(last, type=kind | ErrorReport)
    except msgspec.DecodeError:
        raise ControlError(done.stderr.decode(errors="replace").strip()) from None
    if isinstance(report, ErrorReport):
        raise RequestRefused(report.error)
    return report


class ReconcilerLaunch:
    """Starts a background reconciler, which reports its price quote and outcome over a socket."""

    def __init__(self, arguments: Sequence[str]) -> None:
        """Start the reconciler with these options of `up`.  Raises OSError."""
        if not handed_over.HELD and (forked := standby.take_standby()):
            forked.become_reconciler(arguments)
            self._socket = forked.channel
            self.pid = forked.pid
            reap: Callable[[], object] = forked.wait
        else:
            self._socket, process = _spawn_reconciler(arguments)
            self.pid = process.pid
            reap = process.wait
        threading.Thread(target=reap, name="reconciler", daemon=True).start()

    def wait_for_start_error(
        self, seconds: float, agree: Callable[[Quote], None] = lambda _: None
    ) -> str | None:
        """Wait up to `seconds` for the background reconciler to start, and return its error message
        if it fails.

        Return None if it starts or the wait times out.  Call this only once.

        If the reconciler asks to confirm a price, `agree(quote)` is called.  That callback declines
        by raising an exception, and the reconciler then exits without renting anything.
        """
        with self._socket, self._socket.makefile("rb") as reports:
            while True:
                if not self._wait_for_report(seconds):
                    return None
                if not (first := reports.readline()).startswith(_QUOTE_PREFIX):
                    break
                try:
                    agree(msgspec.json.decode(first[1:], type=Quote))
                except BaseException:
                    with suppress(OSError):
                        self._socket.shutdown(socket.SHUT_WR)
                    # The price was declined.  Wait for the reconciler's last message, which it
                    # sends once it has unlocked the run's folder, so that a new `up` can lock it.
                    self._wait_for_report(10.0)
                    raise
                with suppress(OSError):
                    self._socket.sendall(_YES)
            outcome = (first + reports.read()).decode(errors="replace")
        if outcome == STARTED:
            return None
        return outcome or "the reconciler has ended during its start; try `up --service` to see why"

    def _wait_for_report(self, seconds: float) -> bool:
        """Wait for the new reconciler to send a message or exit.  Return False on a timeout."""
        with selectors.DefaultSelector() as waiting:
            waiting.register(self._socket, selectors.EVENT_READ)
            return bool(waiting.select(min(max(0.0, seconds), 3600)))


def background_reconciler_args(report_to: int, arguments: Sequence[str]) -> list[str]:
    """Return the arguments that start a background reconciler.

    The reconciler reports on the file descriptor `report_to` whether its startup succeeded.
    """
    return ["up", "--service", f"--report-to={report_to}", *arguments]


def _spawn_reconciler(arguments: Sequence[str]) -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start a reconciler as a new program, and return a socket to it, and its process."""
    ours, theirs = socket.socketpair()
    nowhere, secrets = subprocess.DEVNULL, handed_over.HELD
    arguments = ["--handed-over", *arguments] if secrets else arguments
    try:
        process = subprocess.Popen(
            [*PROGRAM, *background_reconciler_args(theirs.fileno(), arguments)],
            stdin=subprocess.PIPE if secrets else nowhere,
            stdout=nowhere,
            stderr=nowhere,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    except BaseException:
        ours.close()
        raise
    finally:
        theirs.close()
    if process.stdin:
        # Ignore a broken pipe, because `ReconcilerLaunch.wait_for_start_error` reports a reconciler
        # that has exited early.
        with suppress(OSError), process.stdin as pipe:
            pipe.write(json.dumps(msgspec.to_builtins(secrets)).encode())
    return ours, process


def read_secrets_from_stdin() -> None:
    """Read the run's secrets as JSON from standard input, and keep them for this process.

    The process that launches a reconciler with `--handed-over` passes it the secrets this way.
    """
    handed_over.store_secrets(msgspec.convert(json.load(sys.stdin), handed_over.Secrets))


class StartupReporter:
    """Lets a background reconciler tell the process that launched it whether startup succeeded.

    The reconciler can also ask that process to confirm a price.
    """

    def __init__(self, pipe: int | None) -> None:
        """Remember `pipe`, the file descriptor on which the launching process waits to hear whether
        this reconciler has started.

        Pass None if no process is waiting.
        """
        self._pipe = pipe
        if pipe is not None:
            os.set_inheritable(pipe, False)

    def ask_to_confirm(self, quote: Quote, is_over: Callable[[], bool]) -> bool:
        """Ask the process that launched this reconciler to confirm the price `quote`, and return
        whether it does.

        Give up and return False if that process exits, or if the cancellation check `is_over()`
        returns true.
        """
        assert self._pipe is not None, "the pipe to the launching command must still be open"
        with suppress(OSError):
            with open(self._pipe, "wb", closefd=False) as file:
                file.write(_QUOTE_PREFIX + msgspec.json.encode(quote) + b"\n")
            return wait_for_input(self._pipe, is_over) and os.read(self._pipe, 1) == _YES
        return False

    def send(self, text: str) -> None:
        """Tell the process that launched this reconciler whether it started successfully.

        `text` is `STARTED` or an error message.  Only the first call has an effect.
        """
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            with suppress(OSError), open(pipe, "wb") as file:
                file.write(text.encode(errors="replace"))


def wait_for_input(descriptor: int, is_over: Callable[[], bool]) -> bool:
    """Wait until the descriptor is readable.  Return False if `is_over()` becomes true first."""
    while not is_over():
        if select.select([descriptor], [], [], 0.1)[0]:
            return not is_over()
    return False

"""One bootstrap session: turns the keeper's reports, and its end, into calls of the context.

The reader's thread calls it, so nothing here may block.
"""

import os
import signal
import threading
from contextlib import suppress
from typing import cast

import msgspec

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.keeper import STATE_FILE
from cluster_reconciler.executors.node.logs import KEEPER_LOG, encoded, replace_file
from cluster_reconciler.executors.node.machine import how_it_ended
from cluster_reconciler.executors.node.protocol import State
from cluster_reconciler.executors.provider import BootstrapContext, Stream
from cluster_reconciler.executors.providers.process.files import read_regular_file
from cluster_reconciler.executors.providers.process.processes import PROCESSES_FILE, parts_of
from cluster_reconciler.executors.providers.process.spawning import KeeperProcess
from cluster_reconciler.messages import BootstrapFailed, BootstrapObserved, BootstrapStage

LINE_BYTES_MAX = 1024 * 1024
LAST_WORDS_MAX = 400

KILLED_BELOW_UNSHARE = "unshare: sigprocmask unblock failed"
"""When its child was killed, `unshare` prints this and exits with code 1.  We report SIGKILL."""

_STAGES = {
    "verifying": BootstrapStage.BOOT_CHECKING,
    "running": BootstrapStage.SWACTOR_STARTING,
    "ready": BootstrapStage.WAITING_FOR_SWACTOR_JOIN,
}


class Session:
    """A started node."""

    def __init__(
        self, keeper: KeeperProcess, context: BootstrapContext, directory: str, stop_time: float
    ) -> None:
        self.keeper = keeper
        self.context = context
        self.directory = directory
        self.stop_time = stop_time
        self.ended = threading.Event()
        """Set once its keeper has ended and was collected."""
        self.clean = False
        """Whether it is known that no process of the node is left."""
        self._reason: str | None = None
        """Why it ends, unless it was asked to."""
        self._asked_to_end = False
        self._buffer = b""
        self._gap = ""
        """Stands before the next line."""
        self._pids: dict[str, int] = {}
        self._stage: BootstrapObserved | None = None

    def ask_to_end(self) -> None:
        """TERM to its processes, and KILL after the stop time.  Its end is not reported."""
        self._asked_to_end = True
        self.keeper.write(encoded({"t": "stop"}))

    def end_now(self) -> None:
        """Ask the keeper to kill the node."""
        self._asked_to_end = True
        self.keeper.end()

    def kill(self) -> None:
        """Kill the keeper, which may be stopped or stuck."""
        self._asked_to_end = True
        self.keeper.process.kill()

    def feed(self, data: bytes) -> None:
        """Take bytes from the connection."""
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        self._buffer = self._buffer[-LINE_BYTES_MAX:]
        for line in filter(None, lines):
            try:
                self._take(line)
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError) as error:
                logger.debug("{}: a broken report: {}", self.context.identity, error)

    def _take(self, line: bytes) -> None:
        report = msgspec.json.decode(line)
        match report["t"]:
            case "output":
                stream, text, self._gap = Stream(report["stream"]), self._gap + report["text"], ""
                for number, one in enumerate(text.split("\n"), report["number"]):
                    self.context.output(stream, number, one)
            case "gap":
                self._gap = f"[{report['lines']} lines are not shown; see its log] "
            case "state":
                self._take_state(cast("State", report))
            case "warning":
                logger.warning("{}: {}", self.context.identity.node, report["text"])
            case "refused":
                self._fail(report["reason"])

    def _take_state(self, state: State) -> None:
        self.clean = state["clean"]
        if state["reason"] is not None:
            self._fail(state["reason"])
        if (stage := _STAGES.get(state["stage"])) is None:
            return
        if state["pids"] != self._pids:
            self._pids, keeper = state["pids"], self.keeper
            parts = parts_of(keeper.process.pid, self._pids, has_namespace=keeper.has_namespace)
            replace_file(os.path.join(self.directory, PROCESSES_FILE), encoded(parts))
        lines = state["lines"]
        self._stage = BootstrapObserved(
            self.context.session_id, stage, lines["stdout"], lines["stderr"]
        )
        self.context.report(self._stage)

    def read_last_state(self) -> None:
        """The keeper has ended.  If its last report did not fit into the connection, because this
        process stood still, its folder has it."""
        if not self.clean:
            with suppress(OSError, ValueError, msgspec.MsgspecError, RecursionError):
                data = read_regular_file(os.path.join(self.directory, STATE_FILE))
                state = msgspec.json.decode(data, type=State)
                if state["stage"] == "ended":
                    self._take_state(state)

    def closed(self, code: int, *, clean: bool) -> None:
        """The keeper has ended.  `clean`: no process of the node is left."""
        self.clean = clean
        self.ended.set()
        if self._reason is None and not self._asked_to_end:
            words = self._last_words()
            if KILLED_BELOW_UNSHARE in words:
                code, words = -signal.SIGKILL, ""
            # A program that ignores SIGCHLD learns no exit codes.
            self._fail(f"its keeper {how_it_ended(code) if code else 'has ended'}{words}")

    def _last_words(self) -> str:
        """The last line that the keeper wrote to its log."""
        try:
            data = read_regular_file(os.path.join(self.directory, KEEPER_LOG), last_bytes=4096)
        except OSError:
            return ""
        said = data.decode("utf-8", "replace").strip().rpartition("\n")[2]
        return said and f": {said[:LAST_WORDS_MAX]}"

    def _fail(self, reason: str) -> None:
        if self._reason is None:
            self._reason = reason
            self._tell_end()

    def _tell_end(self) -> None:
        """Reports both a failed bootstrap and a lost node.  The driver uses the first until the
        hand-over, and the second after it."""
        if self._reason is not None and not self._asked_to_end:
            self.context.report(BootstrapFailed(self.context.session_id, self._reason))
            self.context.lost(self._reason)

    def repeat(self) -> None:
        """Repeat the latest stage and the end, since the first reports may have been lost."""
        if self._stage is not None:
            self.context.report(self._stage)
        self._tell_end()

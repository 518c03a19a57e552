"""One bootstrap session: turns the keeper's reports, and its end, into calls of the context.

The reader's thread calls it, so nothing here may block.
"""

import os
import signal
import threading
from collections.abc import Hashable
from contextlib import suppress
from pathlib import Path
from time import monotonic

import msgspec

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.keeper.life import aged, read_life
from cluster_reconciler.executors.node.keeper.logs import KEEPER_LOG, encoded, replace_file
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.node.machine import how_it_ended
from cluster_reconciler.executors.node.protocol import Hello, State
from cluster_reconciler.executors.provider import BootstrapContext
from cluster_reconciler.executors.providers.common.reporter import (
    STAGES,
    KeeperReports,
    end_in,
    life_end,
)
from cluster_reconciler.executors.providers.process.files import read_regular_file
from cluster_reconciler.executors.providers.process.kept import Order, read_state
from cluster_reconciler.executors.providers.process.processes import PROCESSES_FILE, parts_of
from cluster_reconciler.executors.providers.process.spawning import KeeperProcess

LINE_BYTES_MAX = 1024 * 1024
LAST_WORDS_MAX = 400
BEAT_SECONDS = 1.0
HELLO: Hello = {"t": "hello", "owner": "its parent", "epoch": 1, "position": 0, "silence": None}
"""No limit on silence: a reconciler that is paused with Ctrl-Z keeps its nodes."""

KILLED_BELOW_UNSHARE = "unshare: sigprocmask unblock failed"
"""When its child was killed, `unshare` prints this and exits with code 1.  We report SIGKILL."""


class Session(KeeperReports):
    """A started node."""

    def __init__(
        self,
        keeper: KeeperProcess,
        context: BootstrapContext,
        directory: str,
        order: Order,
        *,
        is_kept: bool,
    ) -> None:
        """`is_kept`: a life, or a node that can outlive this process and its swarm.  Being
        attached is its membership."""
        super().__init__(context, life=order.life)
        self.is_kept = self.joins_when_ready = is_kept
        self.missed_beats = 0
        self.began = monotonic()
        self.keeper = keeper
        self.directory = directory
        self.order = order
        self.ended = threading.Event()
        """Set once its keeper has ended and was collected, or is left to itself."""
        self.is_left = False
        self.clean = False
        """Whether it is known that no process of the node is left."""
        self.verifies = True
        """False: it has no `verify`, so its first stage is over at once."""
        self.kind: Hashable = None
        """Its keeper may go on to a node of the same kind."""
        self.has_left_node = False
        """Its keeper has said that it is spare."""
        self._buffer = b""
        self._is_visited = False
        self._namespace: int | None = None
        self._pids: dict[str, int] = {}
        self._noted_pids = self._pids
        self._noting = threading.Lock()

    def ask_to_end(self) -> None:
        """TERM to its processes, and KILL after the stop time.  Its end is not reported."""
        self.asked_to_end = True
        self.keeper.write(encoded({"t": "stop"}))

    def end_now(self) -> None:
        """Ask the keeper to kill the node."""
        if self.is_kept:
            self.keeper.write(terms(0, finishes=False))
        self.asked_to_end = True
        self.keeper.end()

    def kill(self) -> None:
        """Kill the keeper, which may be stopped or stuck."""
        self.asked_to_end = True
        self.keeper.process.kill()

    def leave(self) -> None:
        """The provider is closed, and the node goes on."""
        if not self.ended.is_set():
            self.is_left = self.asked_to_end = True
            self.keeper.leave()
            self.ended.set()

    def feed(self, data: bytes) -> None:
        """Take bytes from the connection.  Any report counts as a beat."""
        self.missed_beats = 0
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        self._buffer = self._buffer[-LINE_BYTES_MAX:]
        for line in filter(None, lines):
            try:
                self.take(report := msgspec.json.decode(line))
                self.has_left_node = report["t"] == "spare"
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError) as error:
                logger.debug("{}: a broken report: {}", self.context.identity, error)

    def take_state(self, state: State) -> None:
        """Also write down its processes, unless it is a life that may be over in a moment."""
        self.clean = state["clean"]
        if self.end is None and self.clean and "end" in state:
            self.needs_stop = state["end"]["cause"] != "exit"
        is_over_at_once = state["stage"] == "verifying" and not self.verifies
        if is_over_at_once and self.life is not None:
            return
        if state["stage"] in STAGES and not is_over_at_once:
            self._pids = state["pids"]
            if self.life is None or state["stage"] == "ready":
                self.note_processes()
        super().take_state(state)

    def note_processes(self) -> None:
        """Bring `processes.json` up to date.  For any thread."""
        with self._noting:
            pids, keeper = self._pids, self.keeper
            if pids != self._noted_pids and not self.ended.is_set():
                self._noted_pids = pids
                parts = parts_of(keeper.process.pid, pids, has_namespace=keeper.has_namespace)
                if keeper.has_namespace and "keeper" in parts:
                    self._namespace = parts["keeper"][0]
                replace_file(os.path.join(self.directory, PROCESSES_FILE), encoded(parts))

    def visit(self) -> int | None:
        """The pid of its keeper, if that is known to run in namespaces of its own."""
        self.note_processes()
        self._is_visited = True
        return None if self.has_left_node or self.ended.is_set() else self._namespace

    def may_hand_on(self) -> bool:
        """Whether its keeper is spare, and no exec session can be on its way into that one's
        namespace.  Each side sets its flag before it reads the other's."""
        return self.has_left_node and self.clean and not self._is_visited

    def read_last_state(self) -> None:
        """The keeper has ended.  If its last reports did not fit into the connection, because this
        process stood still, its folder has them."""
        if self.life is not None and self.end is None:
            self.take_unread(self.directory)
        if not self.clean and (state := self._saved_state()) and state["stage"] == "ended":
            self.take_state(state)

    def exit_code(self) -> int | None:
        """For any thread.  The keeper saves its state before it leaves the swarm, so its folder may
        know more than has been read from the connection."""
        end = self.end or end_in(self._saved_state() or {})
        return end.exit_code if end else None

    def _saved_state(self) -> State | None:
        with suppress(OSError):
            return read_state(Path(self.directory))
        return None

    def closed(self, code: int, *, clean: bool) -> None:
        """The keeper has ended.  `clean`: no process of the node is left."""
        self.clean = clean
        self._take_recorded_end()
        with self._noting:  # Its folder may be removed from now on.
            self.ended.set()
        if self.end is None and not self.asked_to_end:
            words = self._last_words()
            if KILLED_BELOW_UNSHARE in words:
                code, words = -signal.SIGKILL, ""
            # A program that ignores SIGCHLD learns no exit codes.
            self.vanish(f"its keeper {how_it_ended(code) if code else 'has ended'}{words}")

    def _take_recorded_end(self) -> None:
        """The keeper may have been killed between its record and its report."""
        if self.life is not None and self.end is None:
            with suppress(OSError, KeyError, TypeError, ValueError):
                record = read_life(self.directory)
                if record and record["number"] == self.life and record["end"]:
                    self.end_life(life_end(aged(record["end"])))

    def _last_words(self) -> str:
        """The last line that the keeper wrote to its log."""
        try:
            data = read_regular_file(os.path.join(self.directory, KEEPER_LOG), last_bytes=4096)
        except OSError:
            return ""
        said = data.decode("utf-8", "replace").strip().rpartition("\n")[2]
        return said and f": {said[:LAST_WORDS_MAX]}"


def kept_hello(its_terms: bytes) -> bytes:
    """What attaches a connection to the keeper of a kept session."""
    beat = encoded({"t": "beat", "seconds": BEAT_SECONDS})
    return encoded(HELLO) + its_terms + beat


def terms(unattended: float, *, finishes: bool) -> bytes:
    """Tells a keeper what to do when it is alone.  That of an earlier release heeds `hold` only
    with a time limit, so it gets the same time as `orphan_after`."""
    hold = FOREVER if finishes else 0
    limit = {"t": "orphan_after", "seconds": hold or unattended}
    return encoded(limit) + encoded({"t": "hold", "seconds": hold})

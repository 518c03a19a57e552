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
"""The message that attaches to a local keeper.  It sets no timeout, so that a reconciler which is
suspended with Ctrl-Z keeps its nodes.
"""

KILLED_BELOW_UNSHARE = "unshare: sigprocmask unblock failed"
"""The message with which `unshare` exits (code 1) when its child was killed.  It is reported as
SIGKILL.
"""


class Session(KeeperReports):
    """Follows the keeper of one local node, and reports the node's progress and end."""

    def __init__(
        self,
        keeper: KeeperProcess,
        context: BootstrapContext,
        directory: str,
        order: Order,
        *,
        is_kept: bool,
    ) -> None:
        """Follow `keeper`.  `is_kept` is true for a life, or a node that can outlive this process.

        Such a node counts as a member by being attached, and does not join the swarm.
        """
        super().__init__(context, life=order.life)
        self.is_kept = self.joins_when_ready = is_kept
        self.missed_beats = 0
        self.began = monotonic()
        self.keeper = keeper
        self.directory = directory
        self.order = order
        self.ended = threading.Event()
        """The event that is set once the keeper has exited and was reaped, or was left to run
        unattended.
        """
        self.is_left = False
        self.clean = False
        """Whether it is known that no process of the node is left."""
        self.verifies = True
        """Whether the node has `verify` commands.  Without them, its first stage ends at once."""
        self.kind: Hashable = None
        """The key that another task must share with this one to reuse its keeper, or None."""
        self.has_left_node = False
        """Whether the keeper has reported that it is done with this node and can be reused."""
        self._buffer = b""
        self._is_visited = False
        self._namespace: int | None = None
        self._pids: dict[str, int] = {}
        self._noted_pids = self._pids
        self._noting = threading.Lock()

    def ask_to_end(self) -> None:
        """Ask the keeper to stop the node with SIGTERM, then SIGKILL.  That end is not reported."""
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
        """Stop following the node and let it run on, because the provider is closing."""
        if not self.ended.is_set():
            self.is_left = self.asked_to_end = True
            self.keeper.leave()
            self.ended.set()

    def feed(self, data: bytes) -> None:
        """Handle bytes received from the keeper.  Any data counts as a heartbeat."""
        self.missed_beats = 0
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        self._buffer = self._buffer[-LINE_BYTES_MAX:]
        for line in filter(None, lines):
            try:
                report = msgspec.json.decode(line)
                self.take(report)
                self.has_left_node = report["t"] == "spare"
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError) as error:
                logger.debug("{}: a broken report: {}", self.context.identity, error)

    def take_state(self, state: State) -> None:
        """Report the keeper's state, and save the node's pids unless it is a life that may end at
        once.
        """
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
        """Update the node's `processes.json`.  Any thread may call this."""
        with self._noting:
            pids, keeper = self._pids, self.keeper
            if pids != self._noted_pids and not self.ended.is_set():
                self._noted_pids = pids
                parts = parts_of(keeper.process.pid, pids, has_namespace=keeper.has_namespace)
                if keeper.has_namespace and "keeper" in parts:
                    self._namespace = parts["keeper"][0]
                replace_file(os.path.join(self.directory, PROCESSES_FILE), encoded(parts))

    def visit(self) -> int | None:
        """Record that an exec session is entering the node.  Return the keeper's pid if it has its
        own namespaces to join, and otherwise None.
        """
        self.note_processes()
        self._is_visited = True
        return None if self.has_left_node or self.ended.is_set() else self._namespace

    def may_hand_on(self) -> bool:
        """Return whether the keeper can be reused: it is idle, and no exec session can be entering
        its namespace.

        The reader and `visit` each set their own flag before they read the other's.
        """
        return self.has_left_node and self.clean and not self._is_visited

    def read_last_state(self) -> None:
        """Read an exited keeper's last output and state from the node's folder.

        They may not have fitted into the connection if this process was suspended.
        """
        if self.life is not None and self.end is None:
            self.take_unread(self.directory)
        if not self.clean and (state := self._saved_state()) and state["stage"] == "ended":
            self.take_state(state)

    def exit_code(self) -> int | None:
        """Return the command's exit code if it exited by itself.  Any thread may call this.

        The keeper saves its state before it leaves the swarm, so that may be ahead of the
        connection.
        """
        end = self.end or end_in(self._saved_state() or {})
        return end.exit_code if end else None

    def _saved_state(self) -> State | None:
        with suppress(OSError):
            return read_state(Path(self.directory))
        return None

    def closed(self, code: int, *, clean: bool) -> None:
        """Handle the keeper's exit with `code`.  `clean` means that no process of the node
        is left."""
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
        """Report the life's end from its record, in case the keeper was killed before it could
        report it.
        """
        if self.life is not None and self.end is None:
            with suppress(OSError, KeyError, TypeError, ValueError):
                record = read_life(self.directory)
                if record and record["number"] == self.life and record["end"]:
                    self.end_life(life_end(aged(record["end"])))

    def _last_words(self) -> str:
        """Return the last line of the keeper's log as a suffix for an error message, or ""."""
        try:
            data = read_regular_file(os.path.join(self.directory, KEEPER_LOG), last_bytes=4096)
        except OSError:
            return ""
        line = data.decode("utf-8", "replace").strip().rpartition("\n")[2]
        return line and f": {line[:LAST_WORDS_MAX]}"


def kept_hello(its_terms: bytes) -> bytes:
    """Return the messages that attach to a keeper, set its terms, and request heartbeats."""
    beat = encoded({"t": "beat", "seconds": BEAT_SECONDS})
    return encoded(HELLO) + its_terms + beat


def terms(unattended: float, *, finishes: bool) -> bytes:
    """Return the messages that tell a keeper how long to run without a reconciler.

    Keepers of earlier releases obey `hold` only with a time limit, so `orphan_after` repeats it.
    """
    hold = FOREVER if finishes else 0
    limit = {"t": "orphan_after", "seconds": hold or unattended}
    return encoded(limit) + encoded({"t": "hold", "seconds": hold})

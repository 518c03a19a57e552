"""Tells the machine's first process, if it has one, who is there and what is worth waiting for.

See `batch/first_process.py`.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import replace_file
from cluster_reconciler.executors.node.loop import FOREVER, Loop
from cluster_reconciler.executors.node.machine import how_it_ended

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Sequence

    from cluster_reconciler.executors.node.protocol import End, GiveBack, Spec

VARIABLE = "CLUSTER_RECONCILER_FIRST_PROCESS"
MACHINE_ENDS = "its machine is being ended"
"""The reason of a life that is lost in this way.  The scheduler's listing knows why."""
NOTICE_S = 0.3
"""Slurm signals all processes of a job, so a keeper may know before the first process says so."""
PLACE = "task-"
"""Begins the name of a task's folder; see `places.py`."""
SHARED_FILE = "shared"
"""In a node's folder.  The login host has made it, so the folder outlasts the machine."""
LAST_WORDS = "its command's end: "
"""Begins a line of JSON.  Pods outlive upgrades, so this must stay."""


class Presence:
    """One connection, which lasts as long as this process."""

    address = ""
    """Of the first process.  Keepers are forks of the agent, and so have it too."""

    def __init__(self) -> None:
        self._first: socket.socket | None = None
        self.has_outputs: Callable[[], bool] = bool
        """Whether the node's folder has outputs that are not fetched.  The agent sets it."""
        self.after_setup: Callable[[], object] = bool
        """Notes that the command begins, after `Spec.setup`.  The agent sets it."""

    def reconciler_has_come(self, loop: Loop, timeout: float, tell: Callable[[], object]) -> None:
        """For an agent.  `tell` is called when the machine is being ended."""
        # Commands must not inherit it: a reconciler among them has other machines.
        Presence.address = os.environ.pop(VARIABLE, self.address)
        self.wait_for_next(timeout)
        self._on_end(loop, tell)

    def wait_for_next(self, timeout: float) -> None:
        """After the end of this agent, the machine waits so many seconds for another."""
        self._say(b"r%f" % timeout)

    def keeper_runs(self, loop: Loop) -> None:
        """The machine stays until this process ends.  Its end stops the loop like TERM."""
        self._say(b"k")
        self._on_end(loop, lambda: setattr(loop, "stop_signal", loop.stop_signal or signal.SIGTERM))

    def keep_outputs(self, seconds: float) -> None:
        """The machine waits so much longer for a reconciler."""
        self._say(b"h%f" % seconds)

    def keeper_ends(
        self, spec: Spec, end: End | None, *, was_asked: bool, hold: float = 0.0
    ) -> None:
        """Without a reconciler, the machine stays only for what would be lost with it.  For a job
        that was to finish, that includes its last lines, and its place in a gang."""
        if not self.address:
            return
        is_shared = os.path.exists(os.path.join(spec["folder"], SHARED_FILE))
        holds = not is_shared and self.has_outputs()
        if end is not None and (end["cause"] == "orphaned" or end["code"] == 0):
            # Other reasons quote the command's output, and others may read a pod's status.
            told = {**end, "reason": how_it_ended(0)} if end["code"] == 0 else end
            words = {**told, "holds": holds, "folder": os.path.basename(spec["folder"])}
            self._say(f"w{LAST_WORDS}{json.dumps(words)}\n".encode())
        if hold == FOREVER and not (is_shared or was_asked or spec.get("is_setup")):
            self.keep_outputs(FOREVER)
            return
        if holds:
            return
        self.keep_outputs(0)
        if was_asked or spec.get("is_setup"):  # Its next command is about to start.
            self._say(b"i")
        elif is_shared and "give_back" in spec:
            self._give_back(spec["folder"], spec["give_back"], end)

    def _give_back(self, folder: str, terms: GiveBack, end: End | None) -> None:
        """A member that has succeeded waits for the others' ends.  A reconciler that finds its
        machine gone would stop them."""
        paths = []
        if end is not None and terms["gang"]:
            root, mark = os.path.dirname(folder), f"ended.{end['life']}"
            replace_file(os.path.join(folder, mark), b"")
            paths = [os.path.join(root, one, mark) for one in terms["gang"] if end["code"] == 0]
        is_task = os.path.basename(folder).startswith(PLACE)  # Its machine is not its own.
        self.give_back(terms["seconds"], 0 if is_task else machine_code(end), paths)

    def give_back(self, seconds: float, code: int, awaited: Sequence[str] = ()) -> None:
        """The machine ends with this exit code, so long after these paths exist and it is alone."""
        self._say(b"z%d" % code)  # First, because it may end at once.
        self._say(b"\0".join([b"i%f" % seconds, *map(os.fsencode, awaited)]))

    def why_stopped(self, number: int) -> str:
        """The reason for a keeper whose loop has this stop signal."""
        if self._first is not None:
            news = select.poll()
            news.register(self._first, select.POLLIN)
            if news.poll(NOTICE_S * 1000):
                return MACHINE_ENDS
        return f"its keeper {how_it_ended(-number)}"

    def _on_end(self, loop: Loop, call: Callable[[], object]) -> None:
        if self._first is not None:
            loop.once(self._first.fileno(), call)

    def _say(self, packet: bytes) -> None:
        if not self.address:
            return
        with suppress(OSError):  # It has ended.  The socket is readable then.
            if self._first is None:
                self._first = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                self._first.connect("\0" + self.address)
            self._first.send(packet)


def machine_code(end: End | None) -> int:
    """The exit code of a machine that ends with its command.  0 only after a success."""
    code = -signal.SIGTERM if end is None or end["code"] is None else end["code"]
    return code if code >= 0 else 128 - code


OF_KEEPER = Presence()

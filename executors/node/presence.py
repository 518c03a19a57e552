"""Tells the machine's first process, if it has one, that a reconciler or a keeper is there.

See `first_process.py`.
"""

from __future__ import annotations

import os
import select
import signal
import socket
from contextlib import suppress
from typing import Callable

from cluster_reconciler.executors.node.loop import Loop
from cluster_reconciler.executors.node.machine import how_it_ended

VARIABLE = "CLUSTER_RECONCILER_FIRST_PROCESS"
MACHINE_ENDS = "its machine is being ended"
"""The reason of a life that is lost in this way.  The scheduler's listing knows why."""
NOTICE_S = 0.3
"""Slurm signals all processes of a job, so a keeper may know before the first process says so."""


class Presence:
    """One connection, which lasts as long as this process."""

    address = ""
    """Of the first process.  Keepers are forks of the agent, and so have it too."""

    def __init__(self) -> None:
        self._first: socket.socket | None = None

    def reconciler_has_come(self, loop: Loop, patience: float, tell: Callable[[], object]) -> None:
        """For an agent.  `tell` is called when the machine is being ended."""
        # Commands must not inherit it: a reconciler among them has other machines.
        Presence.address = os.environ.pop(VARIABLE, self.address)
        self.wait_for_next(patience)
        self._on_end(loop, tell)

    def wait_for_next(self, patience: float) -> None:
        """After the end of this agent, the machine waits so many seconds for another."""
        self._say(b"r%f" % patience)

    def keeper_runs(self, loop: Loop) -> None:
        """The machine stays until this process ends.  Its end stops the loop like TERM."""
        self._say(b"k")
        self._on_end(loop, lambda: setattr(loop, "stop_signal", loop.stop_signal or signal.SIGTERM))

    def why_stopped(self, number: int) -> str:
        """The reason for a keeper whose loop has this stop signal."""
        if self._first is not None:
            news = select.poll()
            news.register(self._first, select.POLLIN)
            if news.poll(NOTICE_S * 1000):
                return MACHINE_ENDS
        return f"its keeper {how_it_ended(-number)}"

    def _on_end(self, loop: Loop, call: Callable[[], object]) -> None:
        def once() -> None:
            loop.forget(descriptor)
            call()

        if self._first is not None:
            loop.watch(descriptor := self._first.fileno(), once)

    def _say(self, packet: bytes) -> None:
        if not self.address:
            return
        with suppress(OSError):  # It has ended.  The socket is readable then.
            if self._first is None:
                self._first = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                self._first.connect("\0" + self.address)
            self._first.send(packet)


OF_KEEPER = Presence()

"""Holds back the end of a command until a listing has told whether its machine is the cause.

A scheduler ends a machine with TERM to its processes.  The command's end is heard at once, and the
cause only in a later listing.
"""

import threading
from collections.abc import Callable
from functools import partial
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import BootstrapContext
from cluster_reconciler.messages import (
    BootstrapFailed,
    CommandEnded,
    EndCause,
    LifeEnd,
    SessionObservation,
)
from cluster_reconciler.messages.uncoded import may_be_end_of_machine

OLD_S = 10.0
"""An end that is older when it is heard has nothing to do with the present state of its machine."""


class Held(Struct):
    """The reports of one end."""

    since: float
    is_odd: bool
    """It is not the command's own exit, so the machine is the likely cause."""
    reports: list[Callable[[], None]]


class PendingExit:
    """For one machine, and any thread.  Nothing here blocks."""

    def __init__(self) -> None:
        self.held: Held | None = None
        self._lock = threading.RLock()
        self._context: BootstrapContext | None = None
        self._is_lost = False
        self._is_running = False
        """No end of its present command was reported."""
        self._ending_since: float | None = None
        """When the machine was found to be ending while its command was followed."""

    def guard(self, context: BootstrapContext, heard: Callable[[Held], bool]) -> BootstrapContext:
        """The context that the session gets in place of this one.  `heard` is told of each end,
        and answers whether it is to be held."""

        def hold(held: Held) -> None:
            with self._lock:
                if not self._is_lost and self.held is None:
                    self.held = held
                    if not heard(held):
                        self.release()

        def report(seen: SessionObservation) -> None:
            pass_on = partial(context.report, seen)
            if isinstance(seen, BootstrapFailed):
                hold(Held(monotonic(), may_be_end_of_machine(seen.reason), [pass_on]))
            elif isinstance(seen, CommandEnded) and seen.end.ago.total_seconds() < OLD_S:
                hold(Held(monotonic(), seen.end.cause is EndCause.LOST, [pass_on]))
            else:
                pass_on()

        def lost(reason: str) -> None:
            """It follows a `BootstrapFailed`, and shares its fate."""
            with self._lock:
                if self.held is not None:
                    self.held.reports.append(partial(context.lost, reason))
                elif not self._is_lost:
                    context.lost(reason)

        with self._lock:
            self.release()
            self._context, self._is_running = context, True
        return replace(context, report=report, lost=lost)

    def release(self) -> None:
        """Report the end as it was heard."""
        with self._lock:
            if (held := self.held) is not None:
                self.held, self._is_running = None, False
                for report in held.reports:
                    report()

    def lose(
        self, reason: str, *, answers: bool, tell: Callable[[BootstrapContext, str], None] | None
    ) -> bool:
        """Report the loss of the machine in place of any end.  False: it has had no session.
        `tell` reports it instead if the end of the command is not known."""
        with self._lock:
            held, self.held, self._is_lost = self.held, None, True
            if held is not None or (answers and self._is_running):
                self._ending_since = held.since if held else monotonic()
            if self._context is not None and self._is_running and tell is not None:
                tell(self._context, reason)
            elif self._context is not None:
                self._context.lost(reason)
            return self._context is not None

    def was_told_to_end(self) -> bool:
        """Whether the scheduler's TERM reaches its keeper, which is unknown on a silent host."""
        held = self.held
        return self._ending_since is not None or (held is not None and held.is_odd)

    def is_unreliable(self, end: LifeEnd) -> bool:
        """Whether the command has exited when its machine was being ended.  It may have got TERM
        before its keeper, and then its exit code says nothing about its work."""
        since, ended_at = self._ending_since, monotonic() - end.ago.total_seconds()
        return since is not None and end.cause is EndCause.EXIT and ended_at > since - OLD_S

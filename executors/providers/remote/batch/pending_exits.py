"""Delays the report of a command's end until a listing shows whether its machine was the cause.

A scheduler ends a machine by sending TERM to its processes.  The command's end arrives at once, but
the cause appears only in a later listing.
"""

import threading
from collections.abc import Callable
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import BootstrapContext
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.messages import (
    BootstrapFailed,
    CommandEnded,
    EndCause,
    LifeEnd,
    SessionObservation,
)
from cluster_reconciler.messages.uncoded import may_be_end_of_machine

OLD_S = 10.0
"""The age in seconds from which a command's end is unrelated to the current state of its machine.
"""


class HeldEnd(Struct):
    """The delayed reports of one command's end."""

    since: float
    is_abnormal: bool
    """Whether the command did not exit by itself, so that the machine is the likely cause."""
    reports: list[Callable[[], None]]


class PendingExit:
    """Delays the report of a command's end on one machine.  Thread-safe, and never blocks."""

    def __init__(self) -> None:
        self.held: HeldEnd | None = None
        self._lock = threading.RLock()
        self._context: BootstrapContext | None = None
        self._is_lost = False
        self._is_running = False
        """Whether the machine has a command whose end has not been reported yet."""
        self._ending_since: float | None = None
        """When the machine was found to be ending, if its command was being followed then."""

    def guard(
        self, context: BootstrapContext, should_hold: Callable[[HeldEnd], bool]
    ) -> BootstrapContext:
        """Wrap a session's context so that reports of the command's end can be delayed.

        The callback is called for each end, and returns whether to delay its report.
        """

        def hold(held: HeldEnd) -> None:
            with self._lock:
                if not self._is_lost and self.held is None:
                    self.held = held
                    if not should_hold(held):
                        self.release()

        def report(observation: SessionObservation) -> None:
            pass_on = partial(context.report, observation)
            if isinstance(observation, BootstrapFailed):
                hold(HeldEnd(monotonic(), may_be_end_of_machine(observation.reason), [pass_on]))
            elif (
                isinstance(observation, CommandEnded)
                and observation.end.ago.total_seconds() < OLD_S
            ):
                hold(HeldEnd(monotonic(), observation.end.cause is EndCause.LOST, [pass_on]))
            else:
                pass_on()

        def lost(reason: str) -> None:
            """Report the loss that follows a `BootstrapFailed`, or delay or drop it with that."""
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
        """Send the delayed reports unchanged, if there are any."""
        with self._lock:
            if (held := self.held) is not None:
                self.held, self._is_running = None, False
                for report in held.reports:
                    report()

    def lose(
        self,
        reason: str,
        *,
        answers: bool,
        report_end: Callable[[BootstrapContext, str], None] | None,
    ) -> bool:
        """Report that the machine is lost, and drop any delayed report of the command's end.

        Return False if the machine has had no session to report to.  If no end of the command has
        been reported, the optional callback is called instead of `context.lost`.
        """
        with self._lock:
            held, self.held, self._is_lost = self.held, None, True
            if held is not None or (answers and self._is_running):
                self._ending_since = held.since if held else monotonic()
            if self._context is not None and self._is_running and report_end is not None:
                report_end(self._context, reason)
            elif self._context is not None:
                self._context.lost(reason)
            return self._context is not None

    def was_signalled(self) -> bool:
        """Return whether the scheduler's TERM is known to reach the keeper.  That cannot be known
        for a host that does not answer.
        """
        held = self.held
        return self._ending_since is not None or (held is not None and held.is_abnormal)

    def is_unreliable(self, end: LifeEnd) -> bool:
        """Return whether the command exited while the scheduler was ending its machine.

        The command may have got TERM before its keeper did, so its exit code says nothing about its
        work.
        """
        since = self._ending_since
        ended_at = monotonic() - end.ago.total_seconds()
        return since is not None and end.cause is EndCause.EXIT and ended_at > since - OLD_S

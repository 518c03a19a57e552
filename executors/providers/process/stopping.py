"""Ends sessions: TERM, the stop time, then KILL."""

import math
import threading
from collections.abc import Sequence
from time import monotonic

from msgspec import Struct

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.providers.process.processes import kill_lease
from cluster_reconciler.executors.providers.process.session import Session
from cluster_reconciler.messages import DEFAULT_STOP_TIME

END_SECONDS = 0.5
"""For a node that has to end at once.  After that it is killed."""
KILL_SECONDS = 3.0
LEAST_STOP_SECONDS = 1.5
"""No limit leaves a node less than it had in version 0.1.0."""
LOOK_SECONDS = 0.1
"""How soon a stop notices a new limit."""


class _Stop(Struct):
    """A node that has got TERM."""

    session: Session
    began: float
    cut_at: float = math.inf
    setting: str = ""
    """What cuts its stop time short."""

    def limit(self, seconds: float, setting: str) -> None:
        stop_time = self.session.order.stop_time
        at = max(monotonic() + seconds, self.began + LEAST_STOP_SECONDS)
        is_default = stop_time == DEFAULT_STOP_TIME.total_seconds()
        if is_default and at < min(self.cut_at, self.began + stop_time):
            self.setting, self.cut_at = setting, at

    def warn(self, why: str, setting: str) -> None:
        text = "{}: killed while stopping, {:.1f} s after TERM, {}; if it needs longer, raise {}"
        logger.warning(
            text, self.session.context.identity.node, monotonic() - self.began, why, setting
        )


class Stops:
    """The stops of one provider.  Safe for threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._limits: dict[str, float] = {}
        self._under_way: dict[Session, _Stop] = {}

    def limit(self, seconds: float, setting: str) -> None:
        """See `LimitsStopTime`."""
        with self._lock:
            self._limits[setting] = seconds
            for stop in self._under_way.values():
                stop.limit(seconds, setting)

    def end(self, session: Session) -> bool:
        """End the node.  True if no process is left."""
        if not session.ended.is_set():
            self._ask_and_wait(session)
        if not session.ended.is_set():
            _kill([session])
        if session.is_left:
            return False  # Its keeper finishes the stop.
        if session.ended.is_set() and session.clean:
            return True
        return kill_lease(session.directory, KILL_SECONDS)

    def end_now(self, sessions: Sequence[Session]) -> None:
        """Kill the nodes, because the provider is closed."""
        with self._lock:
            stops = list(self._under_way.values())
        for stop in stops:
            if not stop.session.ended.is_set():
                stop.warn("because the run ends", "the drain timeout and let the drain finish")
        _kill(sessions)

    def _ask_and_wait(self, session: Session) -> None:
        session.ask_to_end()
        with self._lock:
            stop = self._under_way[session] = _Stop(session, monotonic())
            for setting, seconds in self._limits.items():
                stop.limit(seconds, setting)
        overdue_at = stop.began + session.order.stop_time + END_SECONDS
        try:
            while (left := min(stop.cut_at, overdue_at) - monotonic()) > 0:
                if session.ended.wait(min(left, LOOK_SECONDS)):
                    return
            if stop.setting:
                stop.warn(f"to stay within {stop.setting}", "that")
        finally:
            with self._lock:
                self._under_way.pop(session, None)


def _kill(sessions: Sequence[Session]) -> None:
    for session in sessions:
        session.end_now()
    if not _all_ended(sessions, END_SECONDS):
        for session in sessions:
            session.kill()
        _all_ended(sessions, KILL_SECONDS)


def _all_ended(sessions: Sequence[Session], seconds: float) -> bool:
    deadline = monotonic() + seconds
    return all(session.ended.wait(max(0.0, deadline - monotonic())) for session in sessions)

"""Keeps the warnings about a cluster as a whole, for its status, and publishes each new one."""

import threading
from collections.abc import Callable, Mapping

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.system.clock import Clock
from cluster_reconciler.messages import Step


class ClusterWarnings:
    """The current warnings, at most one for each topic.  It is thread-safe."""

    def __init__(
        self, clock: Clock, publish: Callable[[ClusterEvent], None], initial: Mapping[str, str]
    ) -> None:
        """The `initial` warnings are shown in the status, but not published."""
        self._clock, self._publish = clock, publish
        self._texts = dict(initial)
        self._lock = threading.Lock()

    def warn(self, topic: str, text: str | None, step: Step = Step.OTHER) -> None:
        """Set the warning on `topic`, and publish it if it is new.  None clears it."""
        with self._lock:
            before = self._texts.pop(topic, None)
            if text is not None:
                self._texts[topic] = text
        if text is not None and text != before:
            now = self._clock.now()
            self._publish(ClusterEvent(now, EventKind.WARNING, None, None, text, step=step))

    def texts(self) -> tuple[str, ...]:
        """Return the current warnings."""
        with self._lock:
            return tuple(self._texts.values())

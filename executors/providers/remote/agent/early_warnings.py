"""Keeps the warnings that a provider gives before it is told where to send them."""

import threading

from cluster_reconciler.executors.provider import NoNotices, Notices


class EarlyWarnings(NoNotices):
    """Stands in for a provider's `Notices` during a takeover, which already reaches its machines.

    A warning such as that of a failed self-destruct timer is given only once, so it must be kept.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._texts: dict[str, str | None] = {}
        self._successor: Notices | None = None

    def warn(self, topic: str, text: str | None) -> None:
        """Keep the warning, or pass it on if another thread has just called `hand_over`."""
        with self._lock:
            if self._successor is None:
                self._texts[topic] = text
            else:
                self._successor.warn(topic, text)

    def hand_over(self, notices: Notices) -> None:
        """Send the warnings that still apply to `notices`."""
        with self._lock:
            self._successor = notices
            for topic, text in self._texts.items():
                if text is not None:
                    notices.warn(topic, text)

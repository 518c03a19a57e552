"""Converts times from the cluster's clock to the wall clock, for display.

The cluster's clock pauses while the machine sleeps, and ignores adjustments of the system clock.
That suits deadlines and replays, but users expect displayed times to match the time of day.
"""

import threading
import time
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.system.clock import Clock

JUMP_MIN_S = 1.0
"""The smallest jump of the system clock, in seconds, for which displayed times are corrected.
Smaller differences are ignored, so that those times stay stable.
"""
JUMPS_MAX = 1_000

_EVER = datetime.min.replace(tzinfo=UTC)
_NO_JUMPS = ((_EVER, timedelta(0)),)


class WallClock:
    """Converts times of the cluster's monotonic clock to wall-clock times for display.

    The two differ once the computer has slept or its clock was set.  This class is thread-safe.
    """

    def __init__(self, clock: Clock) -> None:
        """Start tracking how far the system time drifts from the monotonic `clock`.

        The two must agree at the time of this call.
        """
        self._clock = clock
        self._lock = threading.Lock()
        self._first_lead = self._lead = _wall_clock_offset()
        self._steps: tuple[tuple[datetime, timedelta], ...] = _NO_JUMPS
        """The history of the wall clock's offset from the cluster's monotonic clock, newest first.
        Each entry is the monotonic time of a jump and the offset from then on.
        """

    def convert_event_time(self, event: ClusterEvent) -> ClusterEvent:
        """Return a new event with its time converted to wall-clock time."""
        return (
            replace(event, at=self._wall_time_at(event.at)) if self._has_jumped(event.at) else event
        )

    def to_wall_time(self, at: datetime) -> datetime:
        """Convert a time of the cluster's monotonic clock to wall-clock time."""
        return self._wall_time_at(at) if self._has_jumped(self._clock.now()) else at

    def lag(self) -> timedelta:
        """Return how far the cluster's clock has fallen behind the wall clock."""
        self._has_jumped(self._clock.now())
        return self._steps[0][1]

    def convert_status_times(self, status: ClusterStatus) -> ClusterStatus:
        """Return a fresh status with all its times converted to wall-clock time."""
        if not self._has_jumped(status.at):
            return status
        return replace(
            status,
            at=self._wall_time_at(status.at),
            requeue_at=status.requeue_at and self._wall_time_at(status.requeue_at),
            nodes=tuple(map(self._convert_node_times, status.nodes)),
        )

    def convert_times_of_nodes(self, nodes: tuple[NodeStatus, ...]) -> tuple[NodeStatus, ...]:
        """Return the status of these nodes with all their times converted to wall-clock time."""
        return (
            tuple(map(self._convert_node_times, nodes))
            if self._has_jumped(self._clock.now())
            else nodes
        )

    def _convert_node_times(self, node: NodeStatus) -> NodeStatus:
        """Return the node's status with its times converted to wall-clock time."""
        note = node.last_failure
        return replace(
            node,
            until=node.until and self._wall_time_at(node.until),
            started_at=node.started_at and self._wall_time_at(node.started_at),
            checkpoint_at=node.checkpoint_at and self._wall_time_at(node.checkpoint_at),
            last_failure=None if note is None else replace(note, at=self._wall_time_at(note.at)),
        )

    def _has_jumped(self, now: datetime) -> bool:
        """Return whether the system clock has ever jumped relative to the monotonic clock.

        If this call discovers a new jump, the jump is recorded as having happened at `now`.
        """
        if abs(time.time() - time.monotonic() - self._lead) >= JUMP_MIN_S:
            with self._lock:
                self._record_jump(now, _wall_clock_offset())
        return self._steps is not _NO_JUMPS

    def _record_jump(self, now: datetime, lead: float) -> None:
        """Record that the wall clock is now `lead` seconds ahead of the monotonic clock."""
        if abs(lead - self._lead) < JUMP_MIN_S:
            return
        added = timedelta(seconds=lead - self._first_lead)
        # `_steps` holds the time correction for each period between clock jumps.  Cap the old
        # corrections at the new one, `added`.  Otherwise, setting the system clock back would put a
        # node's start time in the future.
        earlier = [(since, min(span, added)) for since, span in self._steps]
        del earlier[JUMPS_MAX:-1]
        self._steps, self._lead = ((now, added), *earlier), lead

    def _wall_time_at(self, at: datetime) -> datetime:
        """Convert a time of the cluster's clock to wall-clock time, with that time's offset."""
        try:
            return at + next(span for since, span in self._steps if since <= at)
        except OverflowError:
            # Only a time that means "never" is large enough to overflow, so leave it unchanged.
            return at


def _wall_clock_offset() -> float:
    """Return how far the wall clock is ahead of the monotonic clock.

    A delay between the two readings gives too small a value, so the largest of three is used.
    """
    return max(time.time() - time.monotonic() for _ in range(3))

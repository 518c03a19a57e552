"""Plans when commands are stopped, so that their outputs are fetched before a wall time."""

import asyncio
import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from cluster_reconciler.executors.node.keeper.wall_time import run_seconds_within_wall_time
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.listing import (
    MachineLister,
    MachineListing,
)
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.messages import AttemptIdentity, Lifecycle, RunId
from cluster_reconciler.messages.addresses import group_of

SPREAD_SHARE = 0.2
"""The fraction of the machines' time limit over which a group's services are moved to new machines,
so that they are not all down at once.
"""
JITTER_S = 2.0
"""Changes in a machine's expiry time below this many seconds are ignored, because the scheduler's
figures are rounded and arrive late.
"""
POLL_BEFORE_STOP_S = 5.0
"""The scheduler is polled this many seconds before a command is due to be stopped, in case the
machine's time limit has been extended.
"""

_Peers = tuple[RunId, str, int | None]
"""A dictionary key for one group's nodes: (run id, group name, start number).

Nodes with the same key share a schedule for stopping before their machines expire.  The start
number tells a gang's restarts apart, and is None for services.
"""


class WallTimeWindow(Struct, frozen=True):
    """The start and end of a node's time on a time-limited machine, such as a Slurm job.

    It is used to stop the command before the machine expires.  Times are on the monotonic clock.
    """

    began: float
    ends: float
    stop_time: float

    @property
    def duration_seconds(self) -> float:
        """Return the total number of seconds for which the node may use its machine."""
        return max(0.0, self.ends - self.began)

    @property
    def latest_stop_time(self) -> float:
        """Return the latest time at which to stop the command, so that it ends before its machine
        expires.
        """
        return min(self.began, self.ends) + run_seconds_within_wall_time(
            self.duration_seconds, self.stop_time
        )


def staggered_stop_times(
    allocations: Mapping[RemoteNode, WallTimeWindow], count: int
) -> dict[RemoteNode, float]:
    """Return when to stop each node of a service whose machines have a time limit.

    The times are as late as possible, but staggered so that the nodes are not all down at once.
    `count` is the number of nodes in the group.
    """
    stops = {}
    following = math.inf
    for node, allocation in sorted(
        allocations.items(), key=lambda item: (-item[1].latest_stop_time, item[0].name)
    ):
        following = min(
            allocation.latest_stop_time,
            following - SPREAD_SHARE * allocation.duration_seconds / count,
        )
        stops[node] = following
    return stops


class WallTimeStopper:
    """Schedules each command to stop shortly before its machine reaches the scheduler's time limit.

    All methods except `seconds_left` run on the event loop thread of `LinkPool`.
    """

    def __init__(self, records: LeaseRecords[Any], listing: MachineLister) -> None:
        self._records, self._nodes, self._listing = records, records.runner.nodes, listing
        self._ends: dict[AttemptIdentity, float] = {}
        """The monotonic time at which each live machine reaches its time limit.  Infinite if it has
        none.
        """
        self._counts: dict[_Peers, int] = defaultdict(int)
        """The most machines that each service group has had, used to space out its restarts.

        The current count would not do: it drops while a machine is being replaced, which would
        shift the schedule.
        """
        self._poll_timer: asyncio.TimerHandle | None = None

    def seconds_left(self, identity: AttemptIdentity) -> float | None:
        """Return the seconds until the machine reaches its time limit, or None if no limit is
        known.
        """
        ends = self._ends.get(identity, math.inf)
        return None if ends == math.inf else max(0.0, ends - monotonic())

    async def update_from_listing(self, listed: MachineListing) -> None:
        """Read from the scheduler's list how much time each machine has left.  Then update the
        schedule that stops each node's command before its machine runs out of time.
        """
        # Forget a deadline only if neither our records nor the scheduler's list has the machine.
        # During a takeover, machines are listed before their records exist.
        for identity in {*self._ends} - {*self._records.copy(), *listed.machines}:
            del self._ends[identity]
        for identity in listed.machines:
            entry = listed.find(identity, self._records.get_or_blank(identity).machine)
            if entry is not None and entry.alive:
                ends = math.inf if entry.time_left is None else listed.began + entry.time_left
                if not math.isclose(ends, self._ends.get(identity, -math.inf), abs_tol=JITTER_S):
                    self._ends[identity] = ends
        self.schedule_stops()

    def schedule_stops(self) -> None:
        """Schedule each node's command to stop before its machine's time limit.  Call this when a
        time limit changes or a command starts.
        """
        groups: dict[_Peers, dict[RemoteNode, WallTimeWindow]] = defaultdict(dict)
        for identity, node in dict(self._nodes).items():
            session = node.session
            ends = self._ends.get(identity)
            if session is None or node.began is None or ends is None:
                continue
            life = session.asked.life
            lifecycle = session.asked.boot.lifecycle or Lifecycle()
            allocation = WallTimeWindow(node.began, ends, session.spec["stop_time"])
            group = group_of(identity.node)
            has_succeeded = session.life_end is not None and session.life_end.is_success
            if ends == math.inf and not lifecycle.together:
                node.schedule_stop(math.inf)
            elif life and lifecycle.together and not (life.is_setup or has_succeeded):
                groups[identity.run_id, group, life.number][node] = allocation
            elif lifecycle.is_job or (life and life.is_setup):
                node.schedule_stop(allocation.latest_stop_time)
            else:
                groups[identity.run_id, group, None][node] = allocation
        for key, allocations in groups.items():
            if key[2] is None:
                self._counts[key] = max(self._counts[key], len(allocations))
                stops = staggered_stop_times(allocations, self._counts[key])
            else:
                stops = dict.fromkeys(
                    allocations,
                    min(allocation.latest_stop_time for allocation in allocations.values()),
                )
            for node, at in stops.items():
                node.schedule_stop(at)
        self._schedule_time_limit_recheck()

    def _schedule_time_limit_recheck(self) -> None:
        """Plan a poll of the scheduler just before a command is next stopped for its wall time.

        The time limit may have changed by then.
        """
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        now = monotonic()
        nodes = dict(self._nodes).items()
        ahead = [
            (node.stops_at - POLL_BEFORE_STOP_S - now, identity.run_id) for identity, node in nodes
        ]
        if soonest := min((check for check in ahead if 0 < check[0] < math.inf), default=None):
            (seconds, run_id), loop = soonest, asyncio.get_running_loop()
            self._poll_timer = loop.call_later(seconds, self._listing.request_listing, run_id)

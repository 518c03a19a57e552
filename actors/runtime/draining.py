"""Drains a cluster: deletes all nodes, and reports the machines that may be left behind."""

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta

from cluster_reconciler.actors.runtime.assembly import Assembly
from cluster_reconciler.actors.runtime.drain_time import (
    LOOK_S,
    TIME_MARGIN,
    DrainDeadline,
    default_limit,
    fit_stops_to_drain,
    time_to_wait,
    why_too_short,
)
from cluster_reconciler.actors.runtime.driver_calls import DriverCalls
from cluster_reconciler.actors.runtime.errors import DrainIncomplete, LeftLease
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT, duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import Drain, LogicalNodeSpec


def specs_to_stop(state: ClusterState, desired: ExpandedShape) -> list[LogicalNodeSpec]:
    """Return the specs of all nodes, both those that exist and those still to be created.

    An existing node is stopped with the settings that it started with, so its original spec is
    returned even if the shape has changed since.
    """
    present = {name: node.record.desired for name, node in state.nodes.items()}
    return list({**desired.nodes, **present}.values())


class Draining:
    """Stops all of a cluster's nodes and destroys their machines.

    This may be requested repeatedly, and from several threads.
    """

    def __init__(
        self,
        assembly: Assembly,
        calls: DriverCalls,
        providers: Sequence[Provider],
        timeout: timedelta,
        possibly_left: Callable[[], tuple[LeftLease, ...]],
        before: Callable[[], None],
    ) -> None:
        """Store what is needed to shut the cluster down later.

        `timeout` is the default time allowed for the shutdown.  `possibly_left` returns the
        machines that may still exist.  `before` is called as the shutdown begins, while all nodes
        are still there.
        """
        self._assembly, self._view, self._calls = assembly, assembly.view, calls
        self._providers, self._possibly_left, self._before = providers, possibly_left, before
        # By identity: two minutes that a caller gives are a fixed limit, while the default grows.
        # The default of `start` cannot be None, because its value is part of the released API.
        self._fixed = None if timeout is DRAIN_TIMEOUT else timeout
        self._has_warned = False
        self._listing = threading.Lock()
        """The lock under which the drains take turns to ask the providers for their machines."""
        self._has_final_listing = False
        self._closing: set[threading.Thread] = set()
        if self._fixed is not None:  # At the drain it is too late to change it.
            self._warn_if_short(timeout)

    def timeout(self) -> timedelta:
        """Return how long a shutdown may take.

        Unless the user has set a timeout, it is computed from how long each node is given to stop.
        """
        if self._fixed is not None:
            return self._fixed
        return default_limit(self._specs(), self._view.desired.shape.limits)

    def _specs(self) -> list[LogicalNodeSpec]:
        return specs_to_stop(self._view.state(), self._view.desired)

    def _warn_if_short(self, limit: timedelta) -> None:
        if self._has_warned:
            return  # A program may drain in short steps.
        if why := why_too_short(limit, self._specs(), self._view.desired.shape.limits):
            self._has_warned = True
            logger.warning("{}", why)

    def begin(self, timeout: timedelta | float | None) -> tuple[int, DrainDeadline]:
        """Tell the driver to remove all nodes, without waiting for them to go.

        Return `(generation, deadline)`, which the caller passes to `finish()` to wait.
        `generation` is the version number of the desired state in which no nodes are left.
        """
        limit = self.timeout() if timeout is None else duration("timeout", timeout, least=None)
        self._warn_if_short(limit)
        if not self._view.draining:
            self._before()
        specs, limits = self._specs(), self._view.desired.shape.limits
        generation = self._calls.ask(Drain(time_to_wait(limit, specs, limits)))
        assert isinstance(generation, int), f"the driver answered {generation!r}"
        is_fixed = timeout is not None or self._fixed is not None
        deadline = DrainDeadline(limit, None if is_fixed else self._view.state)
        fit_stops_to_drain(self._providers, limit, specs, limits)
        if is_fixed:  # Leave time to destroy the machines after rescuing their files.
            self.limit_rescues(limit - min(limit, TIME_MARGIN) / 2)
        return generation, deadline

    def limit_rescues(self, limit: timedelta) -> None:
        """Limit how long providers may spend saving a machine's files before they destroy it."""
        for provider in by_kind(self._providers, lambda can: can.rescues).values():
            provider.limit_rescues(limit.total_seconds())

    def note_closing(self) -> None:
        """Note that this thread closes the cluster after its drain.

        Other drains then rely on that one's listing, because the close would cut theirs short, and
        so put the removal in doubt.
        """
        self._closing.add(threading.current_thread())

    def finish(self, generation: int, deadline: DrainDeadline) -> None:
        """Wait until all machines are destroyed or `deadline` passes.  Both arguments come from
        `begin()`.

        Raises DrainIncomplete if any machine may still exist.
        """
        while True:
            in_time = self._calls.wait_converged(generation, min(LOOK_S, deadline.left()))
            if in_time or deadline.left() <= 0:
                break
        with self._listing:
            if not self._has_final_listing:
                self._assembly.list_once_more(deadline.left())
                if not in_time and not self._possibly_left():
                    # The last machines ended during that listing, so it could not check their ends.
                    self._assembly.list_once_more(0)
                closes = threading.current_thread() in self._closing
                # A program's own `drain` may go in steps, and only the last finds nothing left.
                self._has_final_listing = closes and not self._possibly_left()
        if left := self._possibly_left():
            raise DrainIncomplete(left)

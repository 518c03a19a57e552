"""Decides how long to wait for a node whose machine does not answer.

A node must never run twice at the same time.  A node on an unreachable machine is therefore given
up only when its keeper, which has lost contact too, has certainly stopped it, unless the user has
turned this wait off.  The same holds for each life of a node.

On a machine with a self-destruct timer, a job may run unattended for its whole time limit.  It is
given up as early as any other node, but its stop is not confirmed, so the reconciler destroys the
machine before it continues.

On any other machine, a job with `unattended = "finish"` is awaited until its time limit, or
indefinitely if it has none.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta

from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.common.node_spec import time_to_finish
from cluster_reconciler.executors.providers.remote.agent.link import Link
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.messages import (
    DEFAULT_STOP_TIME,
    BootSpec,
    BootstrapSessionSpec,
    Disposition,
    Lifecycle,
    LogicalNodeSpec,
)
from cluster_reconciler.messages.boot import KILL_TIME

RECONNECT_S = 3.0
"""The seconds that a request to a machine waits for a connection that is still being opened."""


class OutageTimeout:
    """Computes how long to wait for an unreachable node.

    A node stops itself when it has had no contact with a reconciler for too long.  This class
    tracks the latest time at which that can happen.  Use it only on the event loop thread of
    `Links`.
    """

    def __init__(self, link: Link, waits: Callable[[Wait | None], None]) -> None:
        """Take the initial timeouts from the connection's settings.  `waits` is called to show in
        the node's status what the node is waiting for.
        """
        self._link, self._waits, self._is_inherited = link, waits, False
        self.stop_time, self._orphan_after = 0.0, link.settings.orphan_after
        self._hold = self._job_time = self._excused_at = 0.0
        self._has_timer = False
        self._finish_time = 0.0
        """The most seconds for which the node's job may keep running without a reconciler."""
        self._given_up = asyncio.Event()
        self._given_up_outage: float | None = None
        """The start time of the outage in which `give_up` was called, or None.  Later outages are
        waited out as usual.
        """

    def inherit(self, spec: LogicalNodeSpec | None, orphan_after: float) -> None:
        """Extend the wait for an unreachable node to cover the timeouts that an earlier reconciler
        may have given the node.
        """
        self.stop_time = (spec.boot.stop_time if spec else DEFAULT_STOP_TIME).total_seconds()
        self._is_inherited, self._orphan_after = True, max(self._orphan_after, orphan_after)
        if self._link.settings.finishes_jobs:
            self.may_finish(spec.boot if spec else None)

    def may_finish(self, boot: BootSpec | None) -> None:
        """Extend the wait for an unreachable node to its job's longest duration, because the job
        may run to completion without a reconciler.
        """
        self._finish_time = max(self._finish_time, time_to_finish(boot))

    def has_timer(self, hold: float, job_time: float) -> None:
        """Record that the machine has a self-destruct timer.

        `hold` is the seconds by which a running job may postpone that timer, and `job_time` is the
        job's longest duration in seconds.
        """
        self._hold, self._has_timer = hold, True
        if self._link.settings.unattended or self._is_inherited:
            self._job_time = max(self._job_time, job_time)

    def hold_of(self, asked: BootstrapSessionSpec) -> float:
        """Return the seconds by which this session's job may postpone its machine's automatic
        shutdown.  The value is sent as `Spec.hold`.
        """
        life, job = asked.life, asked.boot.lifecycle
        if life is None or job is None or not job.is_job:
            return 0.0
        if self.finishes(job):
            return FOREVER
        settings = self._link.settings
        holds = settings.finishes_jobs or (job.time_limit and settings.unattended)
        return self._hold if holds and not life.is_setup else 0.0

    def finishes(self, lifecycle: Lifecycle) -> bool:
        """Return whether the node is a job that may finish without a reconciler, on a machine that
        has no self-destruct timer.
        """
        return self._link.settings.finishes_jobs and lifecycle.is_job and not self._has_timer

    def allow_for(self, asked: BootstrapSessionSpec, spec: Spec) -> None:
        """Extend the wait for an unreachable node to cover the time that this new command may take
        to finish and to stop.
        """
        self.stop_time = max(self.stop_time, spec["stop_time"])
        if (hold := self.hold_of(asked)) == FOREVER:
            self.may_finish(asked.boot)
        elif hold:
            self._job_time = max(self._job_time, time_to_finish(asked.boot))

    def keeper_has_answered(self) -> None:
        """Forget the timeouts that an earlier reconciler gave the node, because the node has now
        received the current ones.
        """
        self._orphan_after = self._link.settings.orphan_after
        if not self._link.settings.finishes_jobs:
            self._finish_time = 0.0

    @property
    def outlasts_period(self) -> bool:
        """Return whether the node is a job that may keep running beyond the usual timeout for lost
        contact.

        Usually a node stops itself after `orphan_after` seconds without contact with the
        reconciler.
        """
        return self._finish_time > self._orphan_after and not self._has_timer

    def give_up(self) -> None:
        """Stop waiting for the unreachable machine, although the node may still be running there.
        Later outages get the normal timeout again.
        """
        if not self._link.up.is_set():
            self._given_up_outage = self._link.down_since
            self._given_up.set()

    def stopped_at(self) -> float:
        """Return the monotonic time by which the node will have stopped itself if its machine stays
        unreachable.
        """
        return self._lost_at() + max(0.0, self._job_time - self._orphan_after)

    def _lost_at(self) -> float:
        """Return the monotonic time at which to stop waiting for the unreachable node.

        On a machine with a self-destruct timer, a job may still be running then.  `stopped_at`
        gives the time by which such a job has stopped too.
        """
        link = self._link
        if self._given_up_outage == link.down_since:
            # The host may have returned, and a new process may just be logging in.
            return link.down_since + (RECONNECT_S if link.fault is None else 0.0)
        since = max(link.down_since, self._excused_at)
        alone = self._finish_time if self.outlasts_period else self._orphan_after
        # Two processes on the machine must notice the silence, one after the other.
        orphaned_at = since + 2 * link.silence + alone
        return orphaned_at + self.stop_time + KILL_TIME.total_seconds()

    async def await_machine(self, show: Callable[[], Awaitable[float]]) -> None:
        """Wait until the machine is reachable.

        `show` is called repeatedly meanwhile.  It returns the seconds until its next call, or
        raises an error to end the wait.
        """
        while not self._link.up.is_set():
            self._given_up.clear()
            seconds = await show()
            waiters = [
                asyncio.create_task(event.wait()) for event in (self._link.up, self._given_up)
            ]
            try:
                await asyncio.wait(
                    waiters, timeout=min(seconds, FOREVER), return_when=asyncio.FIRST_COMPLETED
                )
            finally:
                for task in waiters:
                    task.cancel()

    def show_silence(self, excuse: Wait | None, *, may_run: bool) -> float:
        """Show the node as unreachable in its status, and return the seconds until the next check.
        Raises ProviderError once the wait has timed out.

        `excuse` is a known reason for the outage, such as a suspended machine.  If given, it is
        shown instead and restarts the timeout.  `may_run` means that the command may be running, so
        the wait also covers the time that it takes to stop itself.
        """
        link = self._link
        if excuse:
            self._excused_at = monotonic()
            self._waits(excuse)
            return 1.0
        since = max(link.down_since, self._excused_at)
        # A server that is away must not cost a machine that has waited in a queue.
        timeout = link.settings.lost_after if link.is_relayed else link.silence
        until = self._lost_at() if may_run else since + timeout
        if (seconds := until - monotonic()) <= 0:
            silent = no_answer(link)
            if self._given_up_outage == link.down_since:
                silent = f"{link.name} does not answer, and is given up"
            raise ProviderError(f"{silent}: {link.fault or 'no login'}", Disposition.ATTEMPT_ENDING)
        self._waits(Wait(f"an answer of {link.name}", seconds, unreachable=True))
        return seconds


def no_answer(link: Link) -> str:
    """Return a message that says for how long the link's machine has not answered."""
    return f"{link.name} has not answered for {rounded(monotonic() - link.down_since)}"


def rounded(seconds: float) -> str:
    """Format a duration for a message, rounded to whole seconds and at least one."""
    return format_duration(timedelta(seconds=max(1, round(seconds))))

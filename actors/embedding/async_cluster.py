"""`AsyncCluster`: a `Cluster` for asyncio programs.

A wait holds no thread, so it can be cancelled at any moment.  A call that blocks gets a thread of
its own and always runs to its end; a cancellation takes effect after it.  The loop's executor is
not used, because the embedding program may keep it busy.
"""

# ruff: noqa: ASYNC109  # unlike `asyncio.timeout`, these timeouts raise errors that name the nodes

import asyncio
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from itertools import islice
from os import PathLike
from time import monotonic
from typing import Any, Self, Unpack

from cluster_reconciler.actors.embedding.cluster import Cluster, run_reader_of
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.arguments import FileOptions, StartOptions
from cluster_reconciler.actors.runtime.cluster import deadline_after
from cluster_reconciler.actors.runtime.errors import (
    DrainIncomplete,
    DriverDied,
    LeftLease,
    NotConverged,
    NotFinished,
)
from cluster_reconciler.actors.runtime.orders import LOST
from cluster_reconciler.actors.runtime.subscriptions import UnreadEvents
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.outages import UncheckedHost
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId
lazy from cluster_reconciler.actors.runs.control.api.reports import LogLine
lazy from cluster_reconciler.actors.runs.control.api.result_table import ResultTable

LINES_AT_ONCE = 1000
LOGS_POLL_S = 0.1
POLL_S = 0.02
"""The interval, in seconds, at which async methods poll the cluster while they wait.  They poll so
that no other thread has to call into the caller's event loop.
"""


class AsyncCluster:
    """An asyncio version of `Cluster`, with the same methods, arguments and errors.

    ```python
    async with AsyncCluster.from_file("cluster.toml") as cluster:
        await cluster.wait_converged(timeout=60)
    ```
    """

    def __init__(self, cluster: Cluster) -> None:
        """Wrap a `Cluster` that is already running.

        To start a new cluster without blocking the event loop, use `start` or `from_file`.
        """
        self.sync = cluster
        """The underlying blocking `Cluster`, for use from threads."""
        self.found = cluster.found
        self.leftovers = cluster.leftovers
        self._internals = cluster.internals

    @classmethod
    def start(
        cls, shape: ClusterShape, *, providers: Iterable[Provider], **options: Unpack[StartOptions]
    ) -> Starting:
        """Start a cluster like `Cluster.start`.  Use the result with `await` or `async with`."""
        return Starting(
            cls._start_in_thread(partial(Cluster.start, shape, providers=providers, **options))
        )

    @classmethod
    def from_file(
        cls,
        path: str | PathLike[str],
        *,
        serve: bool = False,
        provider: str | None = None,
        **options: Unpack[FileOptions],
    ) -> Starting:
        """Start a cluster from a shape file.  Use the result with `await` or `async with`."""
        return Starting(
            cls._start_in_thread(
                partial(Cluster.from_file, path, serve=serve, provider=provider, **options)
            )
        )

    @classmethod
    async def _start_in_thread(cls, start: Callable[[], Cluster]) -> Self:
        started: list[Cluster] = []
        try:
            await _in_thread(lambda: started.append(start()))
        except asyncio.CancelledError:
            # Close a cluster that has started, because the cancelled caller never receives it.
            if started:
                await _in_thread(started[0].close)
            raise
        return cls(started[0])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def shape(self) -> ClusterShape:
        """Return a copy of the cluster's current desired shape: its groups of nodes."""
        return self.sync.shape

    @property
    def is_draining(self) -> bool:
        """Return whether the cluster has begun to shut down and remove all its nodes."""
        return self.sync.is_draining

    def story(self, node: str) -> list[str]:
        """Return the latest messages and events of one node as lines of text."""
        return self.sync.story(node)

    def possibly_left(self) -> tuple[LeftLease, ...]:
        """Return the run's machines that are not known to be destroyed."""
        return self.sync.possibly_left()

    def unchecked(self) -> tuple[UncheckedHost, ...]:
        """Return the hosts and provider services that could not be checked for leftover machines
        when the cluster shut down.
        """
        return self.sync.unchecked()

    def drain_timeout(self) -> timedelta:
        """Return the current default timeout of `drain()`, which deletes all nodes."""
        return self.sync.drain_timeout()

    def events(self, *, past: bool = False) -> AsyncIterator[ClusterEvent]:
        """Return an async iterator over the cluster's events, which ends when the cluster closes.

        It starts with the next event, or with earlier events if `past` is true.  Waiting for an
        event can be cancelled without losing it.
        """
        return _Events(self._internals.subscriptions.open_reader(past=past))

    async def status(self, *, details: bool = True) -> ClusterStatus:
        """Return the current status of the cluster and its nodes."""
        return await _in_thread(lambda: self.sync.status(details=details))

    async def results(
        self,
        *names: str,
        sort: str | Sequence[str] | None = None,
        descending: bool = False,
        columns: str | Sequence[str] = (),
        mean_over: str | Sequence[str] = (),
        top: int | None = None,
    ) -> ResultTable:
        """Return the jobs' table of results, even after `close`."""
        return await _in_thread(
            lambda: self.sync.results(
                *names,
                sort=sort,
                descending=descending,
                columns=columns,
                mean_over=mean_over,
                top=top,
            )
        )

    async def logs(
        self,
        *names: str,
        tail: int | None = None,
        previous: bool = False,
        all: bool = False,  # noqa: A002 - as on the command line
        follow: bool = False,
        idle: Callable[[], None] = lambda: None,
    ) -> AsyncIterator[LogLine]:
        """Iterate over the nodes' output with `async for`, even after `close`."""
        run = await _in_thread(lambda: run_reader_of(self.sync))
        lines = await _in_thread(
            lambda: run.logs_without_blocking(
                *names, tail=tail, previous=previous, all=all, follow=follow
            )
        )
        while batch := await _in_thread(lambda: _take_batch_until_none(lines)):
            for line in batch:
                if line is not None:
                    yield line
                else:
                    idle()
                    await asyncio.sleep(LOGS_POLL_S)

    async def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Change the desired shape of the cluster."""
        await _in_thread(lambda: self.sync.update_desired(shape, restart=restart))

    async def scale(self, counts: Mapping[str, int] | None = None, /, **more: int) -> None:
        """Set the number of nodes of these groups."""
        await _in_thread(lambda: self.sync.scale(counts, **more))

    async def remove_nodes(self, nodes: str | Iterable[str]) -> None:
        """Take these nodes out of their services, and lower the counts."""
        await _in_thread(lambda: self.sync.remove_nodes(nodes))

    async def update_retry(self, policy: RetryPolicy) -> None:
        """Replace the cluster's policy for timeouts and retries."""
        await _in_thread(lambda: self.sync.update_retry(policy))

    async def restart(
        self, nodes: str | Iterable[str], *, attempt: int | None = None, restarts: int | None = None
    ) -> bool:
        """Restart the named nodes or groups, and return once the request is accepted."""
        return await _in_thread(
            lambda: self.sync.restart(nodes, attempt=attempt, restarts=restarts)
        )

    async def stop_nodes(self, nodes: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Stop the named nodes or groups and remove their machines.  `start_nodes` undoes this."""
        return await _in_thread(lambda: self.sync.stop_nodes(nodes, attempt=attempt))

    async def cancel(self, jobs: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Cancel the jobs with these names, groups or settings.  `start_nodes` undoes this."""
        return await _in_thread(lambda: self.sync.cancel(jobs, attempt=attempt))

    async def report_ready(self, node: str, attempt: int, *, restarts: int | None = None) -> bool:
        """Declare a node ready, with `membership="host"`.  Return False if the attempt is over."""
        return await _in_thread(lambda: self.sync.report_ready(node, attempt, restarts=restarts))

    async def report_lost(
        self, node: str, attempt: int, reason: str = LOST, *, restarts: int | None = None
    ) -> bool:
        """Declare a node failed, so that it is replaced.  Return False if the attempt is over."""
        return await _in_thread(
            lambda: self.sync.report_lost(node, attempt, reason, restarts=restarts)
        )

    async def add_rows(self, group: str, rows: Iterable[Mapping[str, str | float]]) -> list[str]:
        """Add tasks to a group with `open_matrix`, and return each row's node."""
        return await _in_thread(lambda: self.sync.add_rows(group, rows))

    async def close_matrix(self, group: str) -> None:
        """Stop waiting for more rows in this group, so that the run finishes with its jobs."""
        await _in_thread(lambda: self.sync.close_matrix(group))

    async def cancel_waiting(self, nodes: str | Iterable[str]) -> list[str]:
        """Cancel each named task whose setup or command has not begun, and return their names."""
        return await _in_thread(lambda: self.sync.cancel_waiting(nodes))

    async def start_nodes(self, nodes: str | Iterable[str]) -> None:
        """Start stopped nodes or groups again."""
        await _in_thread(lambda: self.sync.start_nodes(nodes))

    async def resume_hosts(self, hosts: str | Iterable[str]) -> None:
        """Allow jobs again on these hosts, which were avoided after failures."""
        await _in_thread(lambda: self.sync.resume_hosts(hosts))

    async def rerun_failed(self, nodes: str | Iterable[str] | None = None) -> None:
        """Run the failed jobs again with the latest code.  `nodes` limits which jobs are chosen."""
        await _in_thread(lambda: self.sync.rerun_failed(nodes))

    async def edited_code(self) -> dict[NodeGroupId, list[LogicalNodeId]]:
        """Return the groups whose code has changed, each with its outdated nodes."""
        return await _in_thread(self.sync.edited_code)

    async def update_code(self) -> None:
        """Restart the nodes whose code (`copy` folder) or image has changed, to update them."""
        await _in_thread(self.sync.update_code)

    async def abandon_outputs(self) -> None:
        """Give up downloading output files from nodes that are being deleted."""
        await _in_thread(self.sync.abandon_outputs)

    async def wait_finished(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until every job has ended.  Cancelling the wait does not affect the jobs."""
        deadline = deadline_after(timeout)
        while True:
            try:
                return await _in_thread(lambda: self.sync.wait_finished(0))
            except NotFinished:
                if monotonic() >= deadline:
                    raise
            with self._internals.reporting_spent_budget():
                while self._internals.should_wait_for_jobs(deadline):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)

    async def wait_converged(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until the nodes match the desired shape.  The wait can safely be cancelled."""
        deadline = deadline_after(timeout)
        while True:
            with self._internals.reporting_spent_budget():
                await self._poll_until_converged(deadline)
            try:
                return await _in_thread(lambda: self.sync.wait_converged(0))
            except NotConverged:
                # A node may have been lost since the wait above, so retry until the deadline.
                if monotonic() >= deadline:
                    raise

    async def drain(self, timeout: timedelta | float | None = None) -> None:
        """Delete all nodes.  If the call is cancelled, the deletion continues."""
        generation, deadline = await _in_thread(lambda: self._internals.draining.begin(timeout))
        while not self._internals.calls.wait_converged(generation, 0) and deadline.left() > 0:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await _in_thread(lambda: self._internals.draining.finish(generation, deadline))

    async def close(self, drain: bool = True) -> None:
        """Delete all nodes, unless `drain` is false, and shut the cluster down.

        This continues even if the calling task is cancelled.  To stop waiting for the nodes, call
        `close(drain=False)` from another task.
        """
        await _in_thread(lambda: self.sync.close(drain))

    async def _poll_until_converged(self, deadline: float) -> None:
        generation = self._internals.generation
        while not self._internals.calls.wait_converged(generation, 0) and monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


class Starting(Coroutine[Any, Any, AsyncCluster]):
    """A coroutine that starts a cluster, and that can also be used with `async with`."""

    def __init__(self, start: Coroutine[Any, Any, AsyncCluster]) -> None:
        self._start = start

    def __await__(self) -> Generator[Any, None, AsyncCluster]:
        return self._start.__await__()

    def send(self, value: object) -> object:
        """Resume the wrapped coroutine, as `asyncio.create_task` requires."""
        return self._start.send(value)

    def throw(self, *error: Any) -> object:  # noqa: ANN401
        """Raise an exception inside the wrapped coroutine."""
        return self._start.throw(*error)

    def close(self) -> None:
        """Close the coroutine that starts the cluster."""
        self._start.close()

    async def __aenter__(self) -> AsyncCluster:
        self._cluster = await self._start
        return self._cluster

    async def __aexit__(self, *_: object) -> None:
        await self._cluster.close()


class _Events(AsyncIterator[ClusterEvent]):
    """An async iterator over a cluster's events.

    It stays usable after a wait for the next event is cancelled, which would end an async
    generator.
    """

    def __init__(self, reader: UnreadEvents) -> None:
        self._reader = reader
        self._taken: list[ClusterEvent] = []

    async def __anext__(self) -> ClusterEvent:
        # Yield to the event loop, so that a flood of events cannot starve other tasks.
        await asyncio.sleep(0)
        while not self._taken:
            if not self._reader.is_ready():
                await asyncio.sleep(POLL_S)
            elif events := self._reader.get():
                self._taken += events
            else:
                raise StopAsyncIteration
        return self._taken.pop(0)


def _take_batch_until_none[T](items: Iterable[T | None]) -> list[T | None]:
    """Take at most `LINES_AT_ONCE` items.  A None is included, and ends the batch early."""
    batch: list[T | None] = []
    for item in islice(items, LINES_AT_ONCE):
        batch.append(item)
        if item is None:
            break
    return batch


async def _in_thread[T](call: Callable[[], T]) -> T:
    """Run a blocking call in a new thread, and wait for its end even if the task is cancelled."""
    cancelled = None
    with ThreadPoolExecutor(1, "async-cluster") as thread:
        result = asyncio.wrap_future(thread.submit(call))
        while not result.done():
            try:
                await asyncio.wait([result])
            except asyncio.CancelledError as error:
                cancelled = error
    # These two errors take priority over a cancellation, because machines may be left behind.
    if cancelled and not isinstance(result.exception(), DrainIncomplete | DriverDied):
        raise cancelled
    return result.result()

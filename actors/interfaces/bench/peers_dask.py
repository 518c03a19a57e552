"""Measure Dask's `SpecCluster`, which keeps the number of workers that its specification asks for.

Dask's own code runs unchanged.  Workers and scheduler are plain `ProcessInterface` objects, Dask's
base class, which start no process.  There is no scheduler to connect to, so
`_StubSchedulerConnection` replaces the connection.

The cluster starts its workers as a Dask user would do it: `cluster.scale(n)`, then `await cluster`,
which waits until every worker has started.  The measured time includes this wait.

Differences: a Dask worker only has to be started.  It has no bootstrap, join or hand-over, and its
operations are not recorded and have no deadline.  Our driver does three operations for each node.
Dask runs an event loop with a task for each worker, which our driver does not need.  With nothing
to do, Dask's cycle only compares two sets of names and does not check the workers.
"""

import asyncio
import time
from collections.abc import Coroutine
from importlib import import_module
from typing import Any


class _StubSchedulerConnection:
    """A stub for the connection to Dask's scheduler, which the benchmark does not start."""

    async def retire_workers(self, workers: list[Any]) -> None:
        """Ignore Dask's request to move work off these workers, because they run no tasks."""

    async def terminate(self) -> None:
        """Ignore Dask's request to stop its scheduler, which was never started."""

    async def close_rpc(self) -> None:
        """Ignore Dask's request to disconnect from its scheduler, which was never started."""


class DaskCluster:
    """Times Dask's `SpecCluster`, so that the benchmark can compare Dask with this reconciler.

    The cluster has its own event loop, which runs only during a method call.
    """

    def __init__(self, nodes: int) -> None:
        # Import Dask dynamically, because the type checker runs without Dask installed.
        self._distributed: Any = import_module("distributed")
        self._spec: Any = import_module("distributed.deploy.spec")
        self._nodes = nodes
        self._cluster: Any = None
        self._interrupted = False
        self._runner = asyncio.Runner()
        try:
            self._runner.run(self._create_cluster())
        except BaseException:
            self._runner.close()
            raise

    def converge(self) -> float:
        """Start all workers and return seconds of CPU time; call this only once."""
        return self._run_measurement(self._time_worker_startup())

    def time_idle_cycle(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """
        return self._run_measurement(self._time_planning_cycle())

    def close(self) -> None:
        """Close the workers and the event loop."""
        with self._runner:
            if self._interrupted:
                # Only mark the cluster as closed.  Dask's `close` would fail, because Dask loses
                # track of its starting workers when interrupted.  Those workers hold no resources.
                self._cluster.status = self._distributed.Status.closed
            else:
                self._runner.run(self._close_cluster())

    def _run_measurement(self, work: Coroutine[Any, Any, float]) -> float:
        """Run a timing coroutine on the event loop, and remember if it was interrupted."""
        try:
            return self._runner.run(work)
        except BaseException:
            self._interrupted = True
            raise

    async def _create_cluster(self) -> None:
        process = self._spec.ProcessInterface
        worker = {"cls": process, "options": {}}
        self._cluster = cluster = self._spec.SpecCluster(
            worker=worker, asynchronous=True, name="bench"
        )
        # Initialize the cluster as Dask's `SpecCluster._start` does, but with a stub in place of
        # the connection to the scheduler.
        cluster._lock = asyncio.Lock()
        cluster.scheduler = await process()
        cluster.scheduler_comm = _StubSchedulerConnection()
        cluster.status = self._distributed.Status.running

    async def _time_worker_startup(self) -> float:
        begin = time.thread_time()
        self._cluster.scale(self._nodes)
        await self._cluster
        spent = time.thread_time() - begin
        started = len(self._cluster.workers)
        assert started == self._nodes, f"{started} of {self._nodes} workers are started"
        # Run the extra planning cycle that Dask's `scale` has queued.  Otherwise that cycle would
        # run during `time_idle_cycle`, and distort the measurement.
        await asyncio.sleep(0)
        await self._cluster._correct_state()
        return spent

    async def _time_planning_cycle(self) -> float:
        """Return the CPU seconds that Dask takes to compare its workers with the desired ones."""
        begin = time.thread_time()
        await self._cluster._correct_state()
        return time.thread_time() - begin

    async def _close_cluster(self) -> None:
        await self._cluster.close()

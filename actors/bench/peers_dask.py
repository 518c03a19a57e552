"""Measure Dask's `SpecCluster`, which keeps the number of workers that its specification asks for.

Dask's own code runs unchanged.  Workers and scheduler are plain `ProcessInterface` objects, Dask's
base class, which start no process.  There is no scheduler to connect to, so `_NoScheduler` replaces
the connection.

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


class _NoScheduler:
    """A stub for the connection to Dask's scheduler, which the benchmark does not start."""

    async def retire_workers(self, workers: list[Any]) -> None:
        """Do nothing: the workers run no tasks."""

    async def terminate(self) -> None:
        """Do nothing: there is no scheduler."""

    async def close_rpc(self) -> None:
        """Do nothing: there is no connection."""


class DaskCluster:
    """Times Dask's `SpecCluster`, so that the benchmark can compare Dask with this reconciler.

    The cluster has its own event loop, which runs only during a method call.
    """

    def __init__(self, nodes: int) -> None:
        # Imported by name, because the type checker runs without the peers installed.
        self._distributed: Any = import_module("distributed")
        self._spec: Any = import_module("distributed.deploy.spec")
        self._nodes = nodes
        self._cluster: Any = None
        self._interrupted = False
        self._runner = asyncio.Runner()
        try:
            self._runner.run(self._begin())
        except BaseException:
            self._runner.close()
            raise

    def converge(self) -> float:
        """Start all workers and return seconds of CPU time; call this only once."""
        return self._measured(self._scale())

    def steady(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """
        return self._measured(self._correct())

    def close(self) -> None:
        """Close the workers and the event loop."""
        with self._runner:
            if self._interrupted:
                # After an interruption Dask has lost track of the workers that it was starting, and
                # `close` would fail.  They hold no resources, so marking it closed is enough.
                self._cluster.status = self._distributed.Status.closed
            else:
                self._runner.run(self._end())

    def _measured(self, work: Coroutine[Any, Any, float]) -> float:
        try:
            return self._runner.run(work)
        except BaseException:
            self._interrupted = True
            raise

    async def _begin(self) -> None:
        process = self._spec.ProcessInterface
        worker = {"cls": process, "options": {}}
        self._cluster = cluster = self._spec.SpecCluster(
            worker=worker, asynchronous=True, name="bench"
        )
        # The same steps as in `SpecCluster._start`, without opening a connection.
        cluster._lock = asyncio.Lock()
        cluster.scheduler = await process()
        cluster.scheduler_comm = _NoScheduler()
        cluster.status = self._distributed.Status.running

    async def _scale(self) -> float:
        begin = time.thread_time()
        self._cluster.scale(self._nodes)
        await self._cluster
        spent = time.thread_time() - begin
        started = len(self._cluster.workers)
        assert started == self._nodes, f"{started} of {self._nodes} workers are started"
        await asyncio.sleep(0)  # Let the cycle that `scale` scheduled run now, not in `steady`.
        await self._cluster._correct_state()
        return spent

    async def _correct(self) -> float:
        begin = time.thread_time()
        await self._cluster._correct_state()
        return time.thread_time() - begin

    async def _end(self) -> None:
        await self._cluster.close()

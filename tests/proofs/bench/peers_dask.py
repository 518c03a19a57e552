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

from distributed import Status
from distributed.deploy.spec import ProcessInterface, SpecCluster


class _StubSchedulerConnection:
    """A stub for the connection to Dask's scheduler, which the benchmark does not start."""

    async def retire_workers(self, workers: list) -> None:
        """Ignore Dask's request to move work off these workers, because they run no tasks."""

    async def terminate(self) -> None:
        """Ignore Dask's request to stop its scheduler, which was never started."""

    async def close_rpc(self) -> None:
        """Ignore Dask's request to disconnect from its scheduler, which was never started."""


def time_cluster(nodes: int, idle_cycles: int) -> tuple[float, list[float]]:
    """Return the CPU seconds of starting all workers, and those of each idle cycle after that."""
    return asyncio.run(_time_cluster(nodes, idle_cycles))


async def _time_cluster(nodes: int, idle_cycles: int) -> tuple[float, list[float]]:
    worker = {"cls": ProcessInterface, "options": {}}
    cluster = SpecCluster(worker=worker, asynchronous=True, name="bench")
    # Initialize the cluster as Dask's `SpecCluster._start` does, but with a stub in place of the
    # connection to the scheduler.
    cluster._lock = asyncio.Lock()
    cluster.scheduler = await ProcessInterface()
    cluster.scheduler_comm = _StubSchedulerConnection()
    cluster.status = Status.running

    begin = time.thread_time()
    cluster.scale(nodes)
    await cluster
    converge = time.thread_time() - begin
    assert len(cluster.workers) == nodes, f"{len(cluster.workers)} of {nodes} workers are started"
    # Run the extra planning cycle that Dask's `scale` has queued.  Otherwise that cycle would run
    # during the idle cycles, and distort their times.
    await asyncio.sleep(0)
    await cluster._correct_state()

    steady = []
    for _ in range(idle_cycles):
        begin = time.thread_time()
        await cluster._correct_state()
        steady.append(time.thread_time() - begin)
    await cluster.close()
    return converge, steady

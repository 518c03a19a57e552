"""`AsyncCluster`, and what a cancellation leaves behind."""

import asyncio
import inspect
import threading

import pytest

from cluster_reconciler import (
    AsyncCluster,
    Cluster,
    ClusterClosed,
    DrainIncomplete,
    EventKind,
    NotConverged,
)
from cluster_reconciler.actors.runtime.arguments import StartOptions
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.baseline import Baseline
from tests.kits.runtime.cluster_kit import nodes
from tests.kits.waiting import DEADLINE_S


@pytest.fixture
def provider():
    """Afterwards no thread may be left."""
    baseline = Baseline()
    yield MemoryProvider()
    baseline.wait_for_new_threads_to_end()


async def cancelled_at(hang, task):
    """Cancel the task, twice, while the provider hangs."""
    assert await asyncio.to_thread(hang.wait_until_reached)
    for _ in range(2):
        task.cancel()
        await asyncio.sleep(0)
    hang.release()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.process
def test_async_cluster_starts_and_restarts_local_nodes_and_streams_their_output(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = tmp_path / "cluster.toml"
    file.write_text('[groups.w]\ncommand = "echo up; exec sleep 300"\nready.output = "up"')

    async def host():
        async with AsyncCluster.from_file(file) as cluster:
            events = cluster.events(past=True)
            await cluster.wait_converged(DEADLINE_S)
            await cluster.restart("w")
            assert (await cluster.wait_converged(DEADLINE_S)).nodes[0].restarts == 1
        assert cluster.possibly_left() == ()
        return [event.line async for event in events if event.stream == "stdout"]

    assert asyncio.run(host()) == ["up", "up"]


def test_async_cluster_passes_on_verdicts_and_ignores_late_orders(provider):
    seen = []

    async def host():
        options = {"providers": [provider], "membership": "host", "on_event": seen.append}
        async with AsyncCluster.start(nodes(1), **options) as cluster:
            events = cluster.events(past=True)
            while (event := await anext(events)).kind is not EventKind.INSERTED:
                pass
            for order in (cluster.restart, cluster.stop_nodes, cluster.cancel):
                assert await order("g-0", attempt=event.attempt + 1) is False
            for order in (cluster.restart, cluster.report_ready, cluster.report_lost):
                assert await order("g-0", attempt=event.attempt, restarts=1) is False
            assert await cluster.report_ready("g-0", event.attempt)
            await cluster.wait_converged(DEADLINE_S)
            assert await cluster.report_lost("g-0", event.attempt, "silent")

    asyncio.run(host())

    assert "silent" in next(event.text for event in seen if event.kind is EventKind.FAILED)


def test_async_cluster_waits_need_no_extra_thread_and_can_be_cancelled_without_losing_events(
    provider,
):
    async def host():
        hang = provider.script.create("g-0").hang()
        async with AsyncCluster.start(nodes(1), providers=[provider]) as cluster:
            with pytest.raises(NotConverged, match="g-0"):
                await cluster.wait_converged(0)
            await asyncio.to_thread(hang.wait_until_reached)
            events = cluster.events()
            waits = [anext(events), *(cluster.wait_converged() for _ in range(50))]
            tasks = [*map(asyncio.create_task, waits)]
            await asyncio.sleep(0)
            assert not [t for t in threading.enumerate() if t.name.startswith("async-cluster")]

            assert all(task.cancel() for task in tasks)
            await asyncio.wait(tasks)
            hang.release()
            await cluster.wait_converged(DEADLINE_S)
        assert EventKind.READY in [event.kind async for event in events]

    asyncio.run(host())


@pytest.mark.parametrize("call", ["list", "create", "destroy"])
def test_cancelling_a_coroutine_that_uses_an_async_cluster_leaves_no_machine(provider, call):
    async def work():
        async with AsyncCluster.start(nodes(2), providers=[provider]) as cluster:
            await cluster.wait_converged()

    async def host():
        await cancelled_at(getattr(provider.script, call)().hang(), asyncio.create_task(work()))

    asyncio.run(host())

    assert not provider.list_leases(7)


def test_a_cancelled_async_close_still_reports_leftover_machines(provider):
    provider.script.destroy().refuse("no", times=None)

    async def host():
        start = AsyncCluster.start(nodes(1), providers=[provider], drain_timeout=0.1)
        cluster = await asyncio.create_task(start)
        await cluster.wait_converged(DEADLINE_S)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(cluster.drain(3600), 0.01)
        with pytest.raises(DrainIncomplete, match="g-0"):
            async with asyncio.timeout(0):
                await cluster.close()
        with pytest.raises(ClusterClosed):
            await cluster.wait_converged()

    asyncio.run(host())


def test_async_cluster_has_the_same_methods_and_start_options_as_cluster():
    assert {name for name in dir(Cluster) if name[0] != "_"} <= {*vars(AsyncCluster)}
    arguments = {*inspect.signature(Cluster.start).parameters}
    assert arguments == {"shape", "providers", *StartOptions.__optional_keys__}

"""A trace that reaches its size limit ends with a whole line, and the run goes on."""

import asyncio
from functools import partial

import pytest

from cluster_reconciler import AsyncCluster, Cluster
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import Trigger
from tests.kits.log_kit import logged
from tests.kits.trace import trace_kit
from tests.kits.trace.replay_kit import proved, replay
from tests.kits.waiting import DEADLINE_S

LIMIT = 20_000


def test_a_run_goes_on_after_its_trace_has_ended_at_the_limit(tmp_path):
    path = tmp_path / "trace.jsonl"
    options = {"providers": [MemoryProvider()], "trace": path, "trace_limit": LIMIT}

    with logged("WARNING") as lines, Cluster.start(shape(group(count=1)), **options) as cluster:
        for count in 5, 20, 40:
            cluster.scale(g=count)
            assert cluster.wait_converged(DEADLINE_S).counts.ready == count

    assert lines == [
        f"WARNING trace {path} ends here, at its limit of {LIMIT} bytes; the run goes on"
    ]
    assert path.stat().st_size <= LIMIT
    assert proved(path).messages > 5
    said = replay(path)
    assert (said.code, said.err) == (0, "")
    assert "EQUAL" in said.out


def written(path, monkeypatch, limit):
    """Return the lines of the same short run under a limit, and the number of warnings."""
    with monkeypatch.context() as patch, logged("WARNING") as warnings:
        patch.setattr(trace_kit, "TraceWriter", partial(TraceWriter, limit=limit))
        run = trace_kit.Recording(path)
        run.settle(run.begin())
        run.tell(Trigger())
        run.close()
    return path.read_bytes().splitlines(keepends=True), len(warnings)


def test_a_trace_has_its_header_and_exactly_the_lines_that_fit(tmp_path, monkeypatch):
    whole, _ = written(tmp_path / "whole", monkeypatch, None)
    size, five = len(b"".join(whole)), len(b"".join(whole[:5]))

    assert written(tmp_path / "all", monkeypatch, size) == (whole, 0)
    assert written(tmp_path / "nearly", monkeypatch, size - 1) == (whole[:-1], 1)
    assert written(tmp_path / "five", monkeypatch, five) == (whole[:5], 1)
    assert written(tmp_path / "four", monkeypatch, five - 1) == (whole[:4], 1)
    assert written(tmp_path / "header", monkeypatch, 1) == (whole[:1], 1)


@pytest.mark.usefixtures("quiet_log")
def test_an_async_cluster_of_a_shape_file_takes_the_limit(tmp_path):
    file, path = tmp_path / "cluster.toml", tmp_path / "trace.jsonl"
    file.write_text('[groups.w]\ncommand = "sleep 1000"\ncount = 0\n')

    async def run():
        cluster = await AsyncCluster.from_file(file, trace=path, trace_limit=1)
        await cluster.close()

    asyncio.run(run())

    assert len([*read_trace(path)]) == 1


@pytest.mark.parametrize("limit", [0, -1, True, 1e8, "100MB"])
def test_a_limit_that_is_no_size_is_refused_before_the_trace_begins(tmp_path, limit):
    path = tmp_path / "trace.jsonl"

    with pytest.raises(ValueError, match="trace_limit: expected a whole number of bytes above 0"):
        Cluster.start(shape(), providers=[MemoryProvider()], trace=path, trace_limit=limit)

    assert not path.exists()

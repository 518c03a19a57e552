"""Measure the cost of tracing every message, and the speed of replaying a trace.

Each pair of runs does the same work without a trace and with one: a cluster converges, then nodes
are lost and repaired one after the other.  The trace goes to a real file.  Neither run writes a
log, which would make the ratio smaller.

Costs are CPU time.  The two runs of a pair alternate every few messages, so that other programs on
the machine slow down both equally.  Other programs can only add time, and every pair does the same
work, so each group of messages counts with its minimum over all pairs.

Most tracing work happens asynchronously on the writer's thread.  The ratio over all threads
therefore compares whole runs, and is the median over all pairs.
"""

import itertools
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from time import process_time_ns, thread_time, thread_time_ns
from typing import NamedTuple

from cluster_reconciler.actors.trace.format import TraceHeader, TraceLine
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.messages import SafetyTick
from tests.kits.driver.replies import shape_of
from tests.kits.stopwatch import evenly_spaced_sample, gc_disabled
from tests.proofs.bench.production import SETTLE_TIME, DriverHarness

BATCH_SIZE = 10
"""How many consecutive messages the tracing benchmark times as one batch."""


class BatchCpuSample(NamedTuple):
    """One benchmark sample: the CPU time that the reconciler took for a small batch of messages."""

    spent: int
    """The nanoseconds of CPU time spent on handling this batch of messages."""
    messages: int


def measure_trace_overhead(nodes: int, *, pairs: int, repairs: int) -> dict[str, float]:
    """Measure the overhead of writing a trace, and the speed of replaying it.

    The workload starts `nodes` nodes and then replaces `repairs` of them.  It runs `pairs` times
    with tracing and as often without.
    """
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "trace.jsonl"
        runs = [_time_with_and_without_trace(nodes, repairs, path) for _ in range(pairs)]
        messages, replayed = measure_replay_speed(path, quick=False)
        _, read = measure_replay_speed(path, quick=True)
        size = path.stat().st_size
    plain, traced, ratios = zip(*runs, strict=True)
    return {
        "untraced": nanoseconds_per_message(plain) / 1000,
        "traced": nanoseconds_per_message(traced) / 1000,
        "traced_to_untraced": nanoseconds_per_message(traced) / nanoseconds_per_message(plain),
        "traced_to_untraced_all": median(ratios),
        "trace_bytes": size / messages,
        "replayed": replayed,
        "read": read,
    }


def nanoseconds_per_message(runs: Sequence[Sequence[BatchCpuSample]]) -> float:
    """Return the average CPU nanoseconds that the driver took to handle one message.

    Each item of `runs` is one repetition of a benchmark, with a time for each batch of messages.
    For each batch, only the fastest repetition counts.
    """
    stretches = list(zip(*runs, strict=True))
    least: int = sum(min(stretch.spent for stretch in same) for same in stretches)
    return least / sum(stretch.messages for stretch in runs[0])


def _time_with_and_without_trace(
    nodes: int, repairs: int, path: Path
) -> tuple[list[BatchCpuSample], list[BatchCpuSample], float]:
    """Measure the overhead of tracing, by running a workload with and without a trace to `path`.

    The two runs take turns.  Return (untraced times, traced times, ratio).  The times cover only
    the driver's thread.  The ratio is traced to untraced CPU time, and includes the thread that
    writes the file.
    """
    # Remove the previous trace, so that every repetition has the same cost of writing a new file.
    path.unlink(missing_ok=True)
    plain: list[BatchCpuSample] = []
    traced: list[BatchCpuSample] = []
    with gc_disabled():
        others_before = process_time_ns() - thread_time_ns()
        runs = (
            _run_timed_workload(nodes, repairs, None, plain),
            _run_timed_workload(nodes, repairs, path, traced),
        )
        for _ in itertools.zip_longest(*runs):
            pass
        writing = process_time_ns() - thread_time_ns() - others_before
    ratio = (writing + sum(stretch.spent for stretch in traced)) / sum(
        stretch.spent for stretch in plain
    )
    # Omit each run's last sample: it times the shutdown, which is not the driver's work.
    return plain[:-1], traced[:-1], ratio


def _run_timed_workload(
    nodes: int, repairs: int, trace: Path | None, stretches: list[BatchCpuSample]
) -> Iterator[None]:
    """Start a simulated cluster and have it replace `repairs` lost nodes, measuring the CPU time.

    The generator yields after each batch of messages, so that the caller can interleave two runs.
    Each batch appends a measurement to `stretches`, and so does the final shutdown.  If `trace` is
    given, a trace is written to that file.
    """
    production = DriverHarness(shape_of(nodes), trace=trace)
    production.connect(production.send_success_replies)
    production.actor.tell(SafetyTick())
    handle_all, state = production.actor.handle_one_message, production.driver.state

    def handle_in_timed_batches() -> Iterator[None]:
        """Let the driver handle all its messages, timing each batch and yielding after it."""
        more = True
        while more:
            begun, count = thread_time_ns(), 0
            while count < BATCH_SIZE and (more := handle_all()):
                count += 1
            stretches.append(BatchCpuSample(thread_time_ns() - begun, count))
            yield

    yield from handle_in_timed_batches()
    for node in evenly_spaced_sample(state.nodes, repairs):
        production.lose_node(node)
        yield from handle_in_timed_batches()
        production.advance_clock(SETTLE_TIME)
        yield from handle_in_timed_batches()
    assert all(node.record.ready for node in production.driver.state.nodes.values())
    begun = thread_time_ns()
    production.close()
    stretches.append(BatchCpuSample(thread_time_ns() - begun, 0))


def measure_replay_speed(path: Path, *, quick: bool) -> tuple[int, float]:
    """Time a replay of the trace file at `path`, including reading the file.

    Return (number of messages, messages per CPU second).  `quick` selects the faster mode that the
    `trace` subcommand uses, which does not check plans and provider calls against the recording.
    """
    with gc_disabled():
        begun = thread_time()
        lines = read_trace(path)
        header, messages = next(lines), 0
        assert isinstance(header, TraceHeader)
        replay = Replay(header, quick=quick)
        for line in lines:
            assert isinstance(line, TraceLine)
            replay.feed(line)
            messages += 1
        spent = thread_time() - begun
    assert replay.difference is None, replay.difference
    return messages, messages / spent

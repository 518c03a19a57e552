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

from cluster_reconciler.actors.bench.production import RESTED, Production
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.actors.bench.stopwatch import quiet, spread
from cluster_reconciler.actors.trace.format import TraceHeader, TraceLine
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.messages import SafetyTick

STRETCH = 10
"""How many consecutive messages the tracing benchmark times as one batch."""


class Stretch(NamedTuple):
    """One benchmark sample: the CPU time that the reconciler took for a small batch of messages."""

    spent: int
    """The nanoseconds of CPU time spent on handling this batch of messages."""
    messages: int


def trace_cost(nodes: int, *, pairs: int, repairs: int) -> dict[str, float]:
    """Measure the overhead of writing a trace, and the speed of replaying it.

    The workload starts `nodes` nodes and then replaces `repairs` of them.  It runs `pairs` times
    with tracing and as often without.
    """
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "trace.jsonl"
        runs = [_pair(nodes, repairs, path) for _ in range(pairs)]
        messages, replayed = replay_speed(path, quick=False)
        _, read = replay_speed(path, quick=True)
        size = path.stat().st_size
    plain, traced, ratios = zip(*runs, strict=True)
    return {
        "untraced": of_a_message(plain) / 1000,
        "traced": of_a_message(traced) / 1000,
        "traced_to_untraced": of_a_message(traced) / of_a_message(plain),
        "traced_to_untraced_all": median(ratios),
        "trace_bytes": size / messages,
        "replayed": replayed,
        "read": read,
    }


def of_a_message(runs: Sequence[Sequence[Stretch]]) -> float:
    """Return the average CPU nanoseconds that the driver took to handle one message.

    Each item of `runs` is one repetition of a benchmark, with a time for each batch of messages.
    For each batch, only the fastest repetition counts.
    """
    stretches = list(zip(*runs, strict=True))
    least: int = sum(min(stretch.spent for stretch in same) for same in stretches)
    return least / sum(stretch.messages for stretch in runs[0])


def _pair(nodes: int, repairs: int, path: Path) -> tuple[list[Stretch], list[Stretch], float]:
    """Measure the overhead of tracing, by running a workload with and without a trace to `path`.

    The two runs take turns.  Return (untraced times, traced times, ratio).  The times cover only
    the driver's thread.  The ratio is traced to untraced CPU time, and includes the thread that
    writes the file.
    """
    path.unlink(missing_ok=True)  # Each run writes a new file, so that their costs are equal.
    plain: list[Stretch] = []
    traced: list[Stretch] = []
    with quiet():
        others_before = process_time_ns() - thread_time_ns()
        runs = _run(nodes, repairs, None, plain), _run(nodes, repairs, path, traced)
        for _ in itertools.zip_longest(*runs):
            pass
        writing = process_time_ns() - thread_time_ns() - others_before
    ratio = (writing + sum(stretch.spent for stretch in traced)) / sum(
        stretch.spent for stretch in plain
    )
    return plain[:-1], traced[:-1], ratio  # Omit the closing, which is not the driver's work.


def _run(nodes: int, repairs: int, trace: Path | None, stretches: list[Stretch]) -> Iterator[None]:
    """Start a simulated cluster and have it replace `repairs` lost nodes, measuring the CPU time.

    The generator yields after each batch of messages, so that the caller can interleave two runs.
    Each batch appends a measurement to `stretches`, and so does the final shutdown.  If `trace` is
    given, a trace is written to that file.
    """
    production = Production(shape_of(nodes), trace=trace)
    production.connect(production.reply)
    production.actor.tell(SafetyTick())
    handle_all, state = production.actor.pump_one, production.driver.state

    def handle() -> Iterator[None]:
        more = True
        while more:
            begun, count = thread_time_ns(), 0
            while count < STRETCH and (more := handle_all()):
                count += 1
            stretches.append(Stretch(thread_time_ns() - begun, count))
            yield

    yield from handle()
    for node in spread(state.nodes, repairs):
        production.lose(node)
        yield from handle()
        production.skip(RESTED)
        yield from handle()
    assert all(node.record.ready for node in production.driver.state.nodes.values())
    begun = thread_time_ns()
    production.close()
    stretches.append(Stretch(thread_time_ns() - begun, 0))


def replay_speed(path: Path, *, quick: bool) -> tuple[int, float]:
    """Time a replay of the trace file at `path`, including reading the file.

    Return (number of messages, messages per CPU second).  `quick` selects the faster mode that the
    `trace` subcommand uses, which does not check plans and provider calls against the recording.
    """
    with quiet():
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

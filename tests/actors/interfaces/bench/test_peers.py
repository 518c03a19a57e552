"""Peers beside ours: in which turns they are measured, what counts, and which are missing.

The peers themselves are measured only where they are installed.
"""

import logging
import signal
from contextlib import closing, nullcontext
from importlib import metadata

import pytest

from cluster_reconciler.actors.interfaces.bench import peers as bench_peers
from cluster_reconciler.actors.interfaces.bench.peers import (
    PEERS,
    ComparedTool,
    ReconcilerBenchCluster,
    ToolTimings,
    benchmark_against_tool,
    compare_times,
)
from cluster_reconciler.actors.interfaces.bench.peers_dask import DaskCluster
from cluster_reconciler.actors.interfaces.bench.report import SkippedTool, ToolComparison
from tests.kits.baseline import Baseline

THERE = "msgspec"
"""A package that is always installed."""


class Side:
    """A cluster that takes so many seconds, and notes what is asked of it."""

    def __init__(self, said, name, seconds):
        self._said, self._name, self._seconds = said, name, seconds

    def converge(self):
        self._said.append(f"{self._name} converges")
        return self._seconds

    def time_idle_cycle(self):
        if self._seconds is None:
            raise RuntimeError("it has changed")
        return self._seconds / 10

    def time_full_cycle(self):
        return self._seconds / 5

    def close(self):
        self._said.append(f"{self._name} ends")


class Script:
    """A peer and ours; each cluster takes the next time of its side."""

    def __init__(self, theirs=(1.0,) * 3, ours=(1.0,) * 3, trial=0.0):
        self.said, self.heard = [], []
        self._theirs, self._ours = iter([trial, *theirs]), iter(ours)
        self.peer = ComparedTool(
            THERE, "m>=1", lambda n: Side(self.said, f"theirs {n}", next(self._theirs))
        )

    def measure(self, *peers):
        def ours(nodes):
            return Side(self.said, f"ours {nodes}", next(self._ours))

        return [
            benchmark_against_tool(peer, 50, self.heard.append, ours)
            for peer in peers or [self.peer]
        ]


@pytest.fixture(autouse=True)
def known_version(monkeypatch):
    monkeypatch.setattr(bench_peers, "gc_disabled", nullcontext)  # It collects all garbage first.
    real = metadata.version
    monkeypatch.setattr(metadata, "version", lambda n: "1.2.3" if n == THERE else real(n))


def test_benchmark_against_another_library_alternates_which_runs_first_and_reports_median_times():
    script = Script(theirs=[7.0, 90.0, 5.0], ours=[4.0, 1.0, 2.0])
    rest = 7.0 / 2.0, 0.7, 0.2, 0.7 / 0.2, 0.4, 0.7 / 0.4
    assert script.measure() == [ToolComparison(THERE, "1.2.3", 50, 7.0, 2.0, *rest, None, None)]
    assert script.heard == [f"msgspec 1.2.3: turn {turn} of 3, 50 nodes" for turn in (1, 2, 3)]
    turns = ["theirs 3", "theirs 50", "ours 50", "ours 50", "theirs 50", "theirs 50", "ours 50"]
    assert script.said == [f"{turn} {what}" for turn in turns for what in ("converges", "ends")]


def test_benchmark_speed_ratios_against_another_library_are_computed_from_median_times():
    theirs, ours = ToolTimings(), ToolTimings()
    theirs.converge, theirs.steady = [9.0, 6.0, 0.1], [0.3]
    ours.converge, ours.steady, ours.full_pass = [0.5], [0.0001], [0.01, 0.01, 5.0]
    found = compare_times("ray", "2.60.0", 10_000, theirs, ours)
    assert (found.converge_ratio, found.aim, found.met) == (6.0 / 0.5, None, None)
    assert found.full_pass_ratio == 0.3 / 0.01


def test_comparison_benchmark_reports_missing_and_unusable_libraries_and_measures_the_rest():
    def cannot_begin(nodes):
        raise ImportError(f"no name 'Reconciler', asked for {nodes}")

    script = Script()
    absent = ComparedTool("no-such-peer-of-ours", "no-such-peer-of-ours>=2", script.peer.begin)
    missing, changed, good = script.measure(
        absent, ComparedTool(THERE, "m>=1", cannot_begin), script.peer
    )
    assert missing == SkippedTool(absent.name, absent.install, "not installed")
    reason = "1.2.3 is unusable: ImportError(\"no name 'Reconciler', asked for 3\")"
    assert changed == SkippedTool(THERE, "m>=1", reason)
    assert isinstance(good, ToolComparison)
    assert len(script.heard) == 3


def test_comparison_benchmark_closes_a_library_that_fails_its_trial_run_and_reports_it_as_unusable():
    script = Script(trial=None)
    reason = "1.2.3 is unusable: RuntimeError('it has changed')"
    assert script.measure() == [SkippedTool(THERE, "m>=1", reason)]
    assert script.said == ["theirs 3 converges", "theirs 3 ends"]


def test_comparison_benchmark_propagates_an_exception_from_our_own_code_to_the_caller():
    script = Script(ours=[None])
    with pytest.raises(RuntimeError, match="it has changed"):
        script.measure()
    assert script.said[-1] == "ours 50 ends"


def test_the_full_pass_benchmark_replans_every_node_but_the_steady_state_benchmark_does_not():
    ours = ReconcilerBenchCluster(20)
    assert ours.converge() > 0
    driver = ours.loop.driver
    state, before = driver.state, driver.planning.compared
    assert [node.record.ready for node in state.nodes.values()] == [True] * 20

    assert ours.time_idle_cycle() > 0
    assert driver.planning.compared == before
    assert ours.time_full_cycle() > 0
    assert (driver.planning.compared, driver.planning.differences) == (before + 1, 0)
    assert (driver.state, ours.loop.executors.effects) == (state, [])


@pytest.mark.process
@pytest.mark.parametrize("after", range(8))
def test_ctrl_c_at_any_point_of_the_dask_benchmark_closes_its_event_loop(after):
    pytest.importorskip("distributed")
    cluster = DaskCluster(20)
    loop = cluster._runner.get_loop()

    def interrupt(rounds):
        """After so many rounds of the event loop."""
        if rounds:
            loop.call_soon(interrupt, rounds - 1)
        else:
            signal.raise_signal(signal.SIGINT)

    def work():
        with closing(cluster):
            cluster.converge()
            while True:
                cluster.time_idle_cycle()

    loop.call_soon(interrupt, after)
    with pytest.raises(KeyboardInterrupt):
        work()
    assert loop.is_closed()


@pytest.mark.process
@pytest.mark.parametrize("peer", PEERS, ids=lambda peer: peer.name)
def test_benchmarking_another_library_leaves_the_thread_count_and_its_log_level_unchanged(peer):
    pytest.importorskip(peer.name)
    baseline, level = Baseline(), logging.getLogger(peer.name).level
    found = benchmark_against_tool(peer, 20, lambda _text: None)
    assert isinstance(found, ToolComparison), found
    assert min(found.converge_seconds, found.steady_seconds) > 0
    assert (baseline.new_threads(), logging.getLogger(peer.name).level) == ([], level)

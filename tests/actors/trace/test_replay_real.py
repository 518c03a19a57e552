"""Traces of real runs, with processes and threads of this machine, replay equal."""

import os
import signal
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from cluster_reconciler.actors import Cluster, RetryPolicy
from cluster_reconciler.actors.interfaces.cli.trace.document import TraceSummary
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import AttemptIdentity, Drain, RunPass, UpdateDesired
from tests.kits.cli.process_kit import Command
from tests.kits.trace.replay_kit import lines_of, proved, replay, replayed, report
from tests.kits.trace.trace_kit import trace
from tests.kits.waiting import DEADLINE_S

SHAPE = """\
run_id = 41
[[groups]]
group_id = "w"
role = "w"
count = 2
provider = "process"
[groups.boot]
start_swactor_command = "sleep 1000"
env = { PASSWORD = "a-literal-secret" }
[groups.shape]
options = { join_after = "50ms" }
[retry]
initial_delay = "50ms"
"""


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """Two nodes; one is killed, the command is edited and a node added, then all are drained."""
    folder = tmp_path_factory.mktemp("real")
    file, path = folder / "shape.toml", folder / "run.jsonl"
    file.write_text(SHAPE)
    up = Command(folder, "up", file, "--watch", "--trace", path)
    try:
        up.wait_for("converged: 2 of 2 nodes are running")
        os.kill(next(pid for pid in up.processes() if runs(pid, "sleep", "1000")), signal.SIGKILL)
        up.wait_for("running (restart 1)")
        file.write_text(SHAPE.replace("1000", "1001").replace("count = 2", "count = 3"))
        up.wait_for("converged: 3 of 3 nodes are running")
        up.process.send_signal(signal.SIGINT)
        assert up.wait() == 130
        yield path
    finally:
        up.kill()


def runs(pid, *words):
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1] == [*words]


@pytest.mark.process
def test_the_trace_recorded_by_the_up_command_replays_identically(log):
    ran, lines = proved(log), lines_of(log)
    passes = [line for line in lines if isinstance(line.message, RunPass)]
    assert {type(line.message) for line in lines} >= {UpdateDesired, Drain, RunPass}
    assert (ran.plans_compared, ran.state.nodes) == (len(passes), {})

    found = report(log)
    assert (found.exit_code, found.equal, found.difference, found.altered_line) == (
        0, True, None, None,
    )  # fmt: skip
    assert (found.messages, found.compared) == (len(lines), len(lines))
    assert found.passes == found.plans_compared == len(passes)
    # The two first nodes are made anew once or twice; each attempt creates, starts and destroys.
    assert found.effects == found.effects_compared >= 3 * 6
    assert (found.nodes, found.defects, found.run_id) == (0, 0, 41)


@pytest.mark.process
def test_trace_summary_of_a_real_run_lists_its_nodes_operations_and_phases(log):
    summary = msgspec.json.decode(trace(log, "--summary", "--json").out, type=TraceSummary)
    assert [(node["node"], node["phase"]) for node in summary.nodes] == [
        ("w-0", "gone"), ("w-1", "gone"), ("w-2", "gone"),
    ]  # fmt: skip
    assert {(kind["provider"], kind["kind"]) for kind in summary.operations} >= {
        ("process", "create_lease"), ("process", "start_bootstrap"), ("process", "destroy_lease"),
    }  # fmt: skip
    assert {phase["phase"] for phase in summary.phases} >= {"ready", "deleting"}


@pytest.mark.process
def test_replay_never_prints_a_literal_secret(log):
    assert "a-literal-secret" in log.read_text()
    lines = lines_of(log)
    middle = lines[len(lines) // 2].sequence
    for words in ([], ["--json"], ["--node", "w-0"], ["--node", "w-0", "--json"]):
        said = replay(log, "--state", "--until", middle, *words)
        assert said.code == 0
        assert "a-literal-secret" not in said.out + said.err


@pytest.mark.usefixtures("quiet_log")
def test_a_run_started_from_python_replays_identically_despite_provider_failures(tmp_path):
    path, provider = tmp_path / "trace.jsonl", MemoryProvider()
    provider.script.create("g-1").refuse("sold out", times=3)
    provider.script.create("g-2").lose_reply(times=1)
    provider.script.start("g-3").fail_later(times=2)
    quick = RetryPolicy(initial_delay=timedelta(milliseconds=5), seed=3)
    desired = shape(group(count=4))
    with Cluster.start(
        desired, providers=[provider], retry=quick, trace=path, debug_invariants=True
    ) as cluster:
        cluster.wait_converged(timeout=DEADLINE_S)
        cluster.update_retry(RetryPolicy(initial_delay=timedelta(milliseconds=2)))
        provider.lose(AttemptIdentity(7, "g-0", 1), "its power failed")
        cluster.update_desired(shape(group(count=5), generation=2))
        cluster.wait_converged(timeout=DEADLINE_S)

    assert next(read_trace(path)).check_invariants
    assert proved(path).state.nodes == {}
    assert replayed(path, quick=True)[0].difference is None

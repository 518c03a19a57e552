"""What is counted of real processes.  A Python that collects its children plays the keeper."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from cluster_reconciler.executors.node.agent import usage
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE, descendants, proc_stat_fields
from tests.kits.waiting import until

pytestmark = pytest.mark.process


MB = 2**20
KEEPER = "import subprocess, sys; [subprocess.run([sys.executable, '-IS', '-c', one]) for one in sys.argv[1:]]"
BURN = "import time\nwhile time.process_time() < 0.2: pass"
WAIT = "import time; print(flush=True); time.sleep(1000)"
LOADER = f"""import os, time
data = b'x' * {64 * MB}
for _ in range(16):
    if not os.fork():
        time.sleep(1000)
{WAIT}"""


@pytest.fixture
def start(tmp_path):
    """Returns the pid once a line is printed."""

    def start(*code, cwd=tmp_path, env=None):
        words = [sys.executable, "-IS", "-c", *code]
        process = stack.enter_context(
            subprocess.Popen(
                words, cwd=cwd, env=env, stdout=subprocess.PIPE, start_new_session=True
            )
        )
        stack.callback(os.killpg, process.pid, signal.SIGKILL)
        process.stdout.readline()
        return process.pid

    with ExitStack() as stack:
        yield start


def measured(folder, keeper):
    return usage.measure_node_usage({str(folder): keeper}, 0, is_alone=False)["nodes"].get(
        str(folder)
    )


def test_cpu_usage_includes_child_processes_that_have_exited(start, tmp_path):
    keeper = start(KEEPER, BURN, WAIT)

    found = measured(tmp_path, keeper)

    assert 0.18 <= found["cpu_seconds"] <= found["age"] + 0.02


def test_cpu_usage_is_unknown_if_a_process_ignores_sigchld(start, tmp_path):
    keeper = start(KEEPER, f"import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)\n{WAIT}")

    found = measured(tmp_path, keeper)

    assert (found["cpu_seconds"], found["memory"] > 0) == (None, True)


def test_resource_usage_reports_a_node_as_computing_while_its_process_is_in_a_busy_loop(
    start, tmp_path
):
    keeper = start(KEEPER, "import os; os.write(1, b'\\n')\nwhile True: pass")

    until(lambda: measured(tmp_path, keeper)["computes"])


@pytest.mark.parametrize("walked_max", [usage.WALKED_BYTES_MAX, 0], ids=["read", "estimated"])
def test_memory_shared_by_forked_workers_is_counted_once(start, tmp_path, monkeypatch, walked_max):
    monkeypatch.setattr(usage, "WALKED_BYTES_MAX", walked_max)
    keeper = start(KEEPER, LOADER)
    assert sum(int(proc_stat_fields(pid)[21]) for pid in descendants(keeper)) * 4096 > 17 * 64 * MB

    assert 60 * MB < measured(tmp_path, keeper)["memory"] < 128 * MB


def test_a_nodes_resource_usage_counts_its_workload_but_not_its_supervising_process(
    start, tmp_path
):
    env = {LEASE_VARIABLE: str(tmp_path)}
    keeper = start(f"data = b'x' * {64 * MB}\n{WAIT}", env=env)
    assert measured(tmp_path, keeper)["memory"] == 0

    start(f"{BURN}\n{WAIT}", env=env)

    assert measured(tmp_path, keeper)["cpu_seconds"] >= 0.18


def test_no_resource_usage_is_reported_for_a_node_whose_pid_now_belongs_to_an_unrelated_process(
    start, tmp_path
):
    other = start(KEEPER, WAIT, cwd="/")

    assert measured(tmp_path, other) is None

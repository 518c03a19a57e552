"""`examples/dask.toml` and `examples/dask_adaptive.py` with the real Dask."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.kits.cli.process_kit import MODULE, Command, up
from tests.kits.ports import free_port
from tests.kits.ssh.hosts import QUICK, Lab, lacks
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


__all__ = ["up"]

JOB = """
import os, signal, sys
from distributed import Client

def square(n, mark=sys.argv[2]):
    if n == 50 and not os.path.exists(mark):
        open(mark, "x").close()
        os.kill(os.getpid(), signal.SIGKILL)
    return n * n

with Client(sys.argv[1]) as client:
    print(client.submit(sum, client.map(square, range(100))).result())
    client.wait_for_workers(2)
"""
"""The worker that is the first to get 50 is killed, with the results that it holds."""
COUNTED_JOB = """
import sys, time
from pathlib import Path
from distributed import Client, wait

def square(n, folder=Path.cwd(), gate=""):
    with open(folder / "executions", "a") as file:
        print(n, file=file)
    while not (folder / gate).exists():
        time.sleep(0.02)
    return n * n

with Client(sys.argv[1]) as client:
    workers = list(client.nthreads())
    def spread(numbers, **keys):
        return [
            client.submit(square, n, **keys, workers=workers[n % 3], allow_other_workers=True)
            for n in numbers
        ]
    wait(held := spread(range(60)))
    running = spread(range(60, 63), gate="finish")
    while len(Path("executions").read_text().split()) < 63:
        time.sleep(0.02)
    print("busy", flush=True)
    is_leaving = lambda dask_scheduler: len(dask_scheduler.running) == 1
    while not client.run_on_scheduler(is_leaving):
        time.sleep(0.02)
    Path("finish").touch()
    while len(client.nthreads()) > 1:
        time.sleep(0.02)
    print("sum", client.submit(sum, held + running).result(), flush=True)
    endless = client.submit(square, -1, gate="never")
    time.sleep(1000)
"""
"""Each of three workers holds results, and has a task that runs until two of them are leaving."""
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def example(repository, port):
    if find_spec("distributed") is None:
        lacks("the extra test-dask")
    text = (repository / "examples" / "dask.toml").read_text()
    return text.replace("8786", str(port)).replace("8787", "0")


def assert_a_job_survives(running, scheduler, folder):
    job = [sys.executable, "-c", JOB, scheduler, folder / "killed"]
    assert int(subprocess.check_output(job, timeout=DEADLINE_S)) == sum(n * n for n in range(100))
    until(lambda: "(restart 1)" in running.out + running.errors, lambda: running.errors)
    running.send(signal.SIGINT)
    assert running.wait() in (0, 130)


def test_a_dask_job_gives_the_right_result_when_a_local_worker_is_killed(
    example, port, tmp_path, up
):
    (tmp_path / "dask.toml").write_text(example)
    running = up("dask.toml", PATH=PATH, TMPDIR=str(tmp_path))
    running.wait_for("3 nodes are running")

    import psutil  # It does not load under the stand-in for macOS.

    sockets = [s for pid in running.processes() for s in psutil.Process(pid).net_connections()]
    listening = {each.laddr for each in sockets if each.status == "LISTEN"}
    assert ("127.0.0.1", port) in listening
    assert {host for host, _ in listening} == {"127.0.0.1"}
    assert_a_job_survives(running, f"127.0.0.1:{port}", tmp_path)
    running.await_nothing_left()


@pytest.mark.server
def test_a_dask_job_gives_the_right_result_when_a_worker_on_an_ssh_host_is_killed(
    example, port, tmp_path, up
):
    with Lab(tmp_path / "lab", QUICK) as lab:
        # Given hosts with addresses of their own, and the example without its # signs
        hosts = [lab.isolated_host() for _ in range(3)]
        text = re.sub(r"(?m)^# (?=\[providers|kind =|hosts =|provider =)", "", example)
        ours = f'hosts = {[host.name for host in hosts]}\nssh_config = "{lab.config}"'
        text = re.sub(r"(?m)^hosts = .*", ours, text)
        text = text.replace(
            "exec dask", f"TMPDIR={tmp_path} exec {shlex.quote(sys.executable)} -m dask"
        )
        text = text.replace("exec python3", f"exec {shlex.quote(sys.executable)}")
        (tmp_path / "dask.toml").write_text(text)

        running = up("dask.toml", "--logs")
        running.wait_for("3 nodes are running", "Scheduler at:")

        scheduler = re.search(r"Scheduler at: +tcp://(\S+)", running.out + running.errors)[1]
        assert scheduler in {f"{host.address}:{port}" for host in hosts}
        assert_a_job_survives(running, scheduler, tmp_path)
        assert not any(host.places() for host in hosts)


@pytest.mark.parametrize(
    "retire",
    [
        "together",
        pytest.param("in turn", marks=pytest.mark.proof),
        pytest.param("not", marks=pytest.mark.proof),
    ],
)
def test_removing_dask_workers_loses_no_results_if_a_before_stop_hook_shuts_them_down_gracefully(
    example, port, tmp_path, up, retire
):
    # Given three busy workers
    file, executions = tmp_path / "dask.toml", tmp_path / "job" / "executions"
    if retire == "not":
        example = example.partition("\nbefore_stop =")[0]
    if retire == "in turn":  # One hands its results to the other, which still seems to stay.
        example = example.replace(
            "exec python3", "sleep $((CLUSTER_RECONCILER_INDEX * 3)); python3"
        )
    file.write_text(example.replace("count = 2", "count = 3"))
    running = up("dask.toml", PATH=PATH, TMPDIR=str(tmp_path))
    running.wait_for("4 nodes are running")
    executions.parent.mkdir()
    job = Command(executions.parent, f"127.0.0.1:{port}", program=("-c", COUNTED_JOB))
    try:
        job.wait_for("busy")

        # When two of them are removed at once
        file.write_text(file.read_text().replace("count = 3", "count = 1"))
        env = {**os.environ, "XDG_STATE_HOME": str(running.state)}
        apply = [sys.executable, *MODULE, "apply", file, "--yes"]
        subprocess.run(apply, env=env, check=True, timeout=DEADLINE_S)

        # Then the result is right, and only without before_stop is anything computed again
        job.wait_for(f"sum {sum(n * n for n in range(63))}\n")
        twice = {n for n, times in Counter(executions.read_text().split()).items() if times > 1}
        assert len(twice) == (42 if retire == "not" else 0), twice

        # And the end of the cluster waits for no task
        until(lambda: "-1" in executions.read_text().split())
        running.send(signal.SIGINT)
        assert running.wait() in (0, 130)
    finally:
        job.kill()
    assert "before_stop`" not in running.errors
    running.await_nothing_left()


BACK_TO_NO_NODES = """
        import gc, os, time
        gc.collect()  # A worker stays while a future refers to its result.
        while nodes.status(details=False).nodes:
            time.sleep(0.05)
        print(client.submit(lambda: "CLUSTER_RECONCILER_NODE" in os.environ).result())
"""


@pytest.mark.usefixtures("example")
def test_an_adaptive_dask_cluster_has_nodes_only_while_it_has_work(repository, tmp_path):
    program = (repository / "examples" / "dask_adaptive.py").read_text() + BACK_TO_NO_NODES
    env = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "TMPDIR": str(tmp_path)}

    said = subprocess.check_output(
        [sys.executable, "-c", program], cwd=tmp_path, env=env, text=True, timeout=DEADLINE_S
    )

    assert said.split() == [str(sum(n * n for n in range(100))), "True"]

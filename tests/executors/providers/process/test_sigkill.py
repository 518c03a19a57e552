"""The reconciler is killed with SIGKILL: no process of a node outlives it.

At 200 random moments, and with `up`: `python -m tests.proofs.survivors`.
"""

import subprocess
import sys

import pytest

from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.providers.process.processes import (
    pids_of_node,
    read_process_identity,
)
from cluster_reconciler.executors.providers.run_lock import RunHeld
from tests.kits.process.process_kit import STUBBORN, fork_servers
from tests.kits.waiting import until

pytestmark = pytest.mark.process


RECONCILER = """
import os, sys, time
from pathlib import Path
from cluster_reconciler.executors.providers.process import Containment
from tests.kits.process.process_kit import Ground
ground = Ground(Path(sys.argv[1]), Containment(sys.argv[2]))
lock = ground.provider.lock_run(7)
for number in range(3):
    ground.start(sys.argv[3] + "exec sleep 1000", name=f"n-{number}")
    print("started", flush=True)
for node in list(ground.nodes.values()):
    node.wait_said("stubborn")
if os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
print("all", flush=True)
time.sleep(1000)
"""


@pytest.fixture(params=["", "import os; vars(os).pop('pidfd_open', None)"], ids=["pidfd", "none"])
def reconciler(request, tmp_path, containment, repository):
    """A process that starts three nodes, each with a grandchild that ignores TERM, and forks."""
    process = subprocess.Popen(
        [sys.executable, "-c", request.param + RECONCILER, tmp_path, containment, STUBBORN],
        stdin=subprocess.PIPE,  # Its fork lives until this is closed.
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        cwd=repository,
    )
    with process:
        yield process
        kill(process, tmp_path)


def left(state_dir):
    found = state_dir.glob("run-7/*")
    return [pid for directory in found for pid in pids_of_node(str(directory))]


def kill(reconciler, state_dir):
    servers = fork_servers(reconciler.pid)
    reconciler.kill()
    reconciler.wait()
    until(lambda: not left(state_dir), "the end of all nodes")
    until(lambda: not any(map(read_process_identity, servers)), "the end of the fork server")


@pytest.mark.parametrize("lines", [1, 4], ids=["on its way", "complete"])
def test_sigkill_of_the_reconciler_ends_its_nodes_and_the_next_reconciler_cleans_up(
    tmp_path, reconciler, lines
):
    """Even if a fork (multiprocessing) lives on, which has copies of every pipe."""
    for _ in range(lines):
        assert reconciler.stdout.readline() in (b"started\n", b"all\n")
    provider = ProcessProvider(tmp_path)
    with pytest.raises(RunHeld, match=f"process {reconciler.pid} already manages this run"):
        provider.lock_run(7)
    if lines == 4:
        until(lambda: len(left(tmp_path)) >= 3 * 4, "all processes of three nodes")
        assert [lease.state for lease in provider.list_leases(7)] == [LeaseState.LIVE] * 3

    assert fork_servers(reconciler.pid)

    kill(reconciler, tmp_path)

    lock = provider.lock_run(7)
    for lease in provider.list_leases(7):
        assert lease.state is LeaseState.DEAD
        assert f"made by process {reconciler.pid}" in lease.detail
        assert provider.find_bootstrap(lease.identity) is None
        assert provider.destroy_lease(lease.identity, lease.lease.handle)
    assert provider.list_leases(7) == []
    lock.close()
    provider.close()

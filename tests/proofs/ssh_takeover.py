"""How the time of a takeover grows with the number of SSH nodes.

python -m tests.proofs.ssh_takeover [--hosts 10] [--nodes 50 500] [--rounds 3]

The hosts are sshds on loopback.  Each round kills the reconciler, and measures from the start of the
next `up` until it says that all nodes run.  No node may restart.
"""

import math
import os
import statistics
import subprocess
import sys
import tempfile
import time

from cluster_reconciler.executors.node.machine import proc_stat_fields
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.ssh_kit import assert_clean
from tests.proofs.command_line import parser_of

PROGRAM = (sys.executable, "-m", "cluster_reconciler")
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}


def up_and_killed(file):
    """The seconds until all nodes run, and the reconciler's seconds of CPU."""
    began = time.monotonic()
    with subprocess.Popen([*PROGRAM, "up", file], **PIPES) as up:
        try:
            assert any(line.startswith("converged") for line in up.stdout), "`up` has ended"
            ticks = sum(map(int, proc_stat_fields(up.pid)[11:13]))
            return time.monotonic() - began, ticks / os.sysconf("SC_CLK_TCK")
        finally:
            up.kill()


def takeover(lab, nodes, rounds):
    file = lab.folder / "cluster.toml"
    file.write_text(
        f"name = 'takeover'\nunattended = '10m'\n[providers.ssh]\nssh_config = 'config'\n"
        f"hosts = {[host.name for host in lab.hosts]}\nslots = {math.ceil(nodes / len(lab.hosts))}\n"
        f"[groups.w]\ncount = {nodes}\nprovider = 'ssh'\ncommand = 'echo up; exec sleep 9999'\n"
        "ready.output = 'up'\n"
    )
    try:
        start, _ = up_and_killed(file)
        before = [host.processes("sleep") for host in lab.hosts]
        assert sum(map(len, before)) == nodes
        measured = [up_and_killed(file) for _ in range(rounds)]
        assert [host.processes("sleep") for host in lab.hosts] == before, "a node has restarted"
    finally:
        subprocess.run([*PROGRAM, "down"], cwd=lab.folder, check=True, **PIPES)
    assert_clean(lab.hosts)
    seconds, cpu = map(statistics.median, zip(*measured, strict=True))
    print(f"{nodes} nodes: takeover {seconds:.2f} s, {cpu:.2f} s of CPU; first start {start:.1f} s")
    return seconds


if __name__ == "__main__":
    parser = parser_of(".ssh_takeover", __doc__)
    parser.add_argument("--hosts", type=int, default=10)
    parser.add_argument("--nodes", type=int, nargs=2, default=[50, 500])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, Lab(f"{folder}/lab") as made:
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        for _ in range(options.hosts):
            made.host()
        few, many = (takeover(made, nodes, options.rounds) for nodes in options.nodes)
    print(
        f"{options.nodes[1] / options.nodes[0]:g} times the nodes: {many / few:.1f} times as long"
    )

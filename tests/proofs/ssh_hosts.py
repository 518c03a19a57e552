"""SSH hosts at their real sizes and times.  Needs root.

python -m tests.proofs.ssh_hosts [cost] [tasks] [turns] [many] [partition] [power] [outage] [restart]

The hosts are network namespaces.  A start includes the second after which a node counts as running.
`tasks` and `turns` run tasks that write one small output, one at a time.  A task's CPU time is the
difference between runs of 51 tasks and of one.  The time of a turn is the mean of 20.
"""

import os
import resource
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager

from cluster_reconciler import Cluster, ReadyCheck, SshProvider, list_runs
from cluster_reconciler.executors.node.machine import descendants, proc_stat_fields
from tests.kits.ssh import outage_kit
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.ssh.ssh_kit import assert_clean, await_commands, failure, restarts, states, workers
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
TASKS, TURNS, TIMES_LOCAL_MAX = 50, 20, 2


@contextmanager
def up(lab, nodes):
    """The command line with its defaults.  Gives its pid, and the seconds until all run."""
    names, file = [host.name for host in lab.hosts], lab.folder / "cluster.toml"
    file.write_text(
        f"[providers.ssh]\nhosts = {names}\nslots = 10\nssh_config = 'config'\n"
        f"[groups.w]\ncount = {nodes}\nprovider = 'ssh'\ncommand = 'exec sleep 1000'\n"
    )
    began = time.monotonic()
    with subprocess.Popen([sys.executable, "-m", "cluster_reconciler", "up", file], **PIPES) as it:
        try:
            assert any(line.startswith("converged") for line in it.stdout)
            yield it.pid, time.monotonic() - began
        finally:
            it.terminate()
            it.communicate()
    assert_clean(lab.hosts)


def shell_loop(lab):
    names = " ".join(host.name for host in lab.hosts * 10)
    loop = f"for h in {names}; do ssh -n -F {lab.config} $h echo up & done; wait"
    began = time.monotonic()
    assert subprocess.run(["sh", "-c", loop], check=True, **PIPES).stdout.count("up\n") == 100
    return time.monotonic() - began


def cost(lab):
    for _ in range(10):
        lab.isolated_host()
    lab.configure("Host *\n KexAlgorithms curve25519-sha256")  # The cheapest, for both.
    ours, loop = [], []
    for _ in range(3):
        loop.append(shell_loop(lab))
        with up(lab, 100) as (_, seconds):
            ours.append(seconds)
    print(
        f"100 nodes on 10 hosts: {statistics.median(ours):.1f} s; the loop: {statistics.median(loop):.1f} s"
    )
    with up(lab, 100) as (pid, _):
        before = sum(map(int, proc_stat_fields(pid)[11:13]))
        time.sleep(60)
        used = (sum(map(int, proc_stat_fields(pid)[11:13])) - before) / os.sysconf("SC_CLK_TCK")
    print(f"steady for a minute: {used / 60:.2%} of a core")


def sweep(lab, host, count, keys="parallel = 1"):
    """Tasks with one small output each, on one slot of the host, or else locally.  Returns when
    each has written it."""
    ssh = host and f"[providers.ssh]\nhosts = ['{host.name}']\nssh_config = 'config'\n"
    (lab.folder / "cluster.toml").write_text(
        f"{ssh or ''}[groups.t]\ncount = {count}\n{keys}\nrestart = 'never'\n"
        f"provider = '{'ssh' if host else 'process'}'\n"
        "command = 'echo done > result'\noutputs = ['result']\n"
    )
    typed(lab, "up", shows=False)
    results = [*lab.folder.glob("outputs/t-*/result")]
    assert [one.read_text() for one in results] == ["done\n"] * count
    written = sorted(one.stat().st_mtime for one in results)
    shutil.rmtree(lab.folder / "outputs")
    return written


def tasks(lab):
    """A run of one task is subtracted, which leaves out the start and the login."""
    host = lab.isolated_host()

    def of_host():
        """Its sshd is process 1 there, and so collects all that ends."""
        until(lambda: len(descendants(host.sshd.pid)) == 1, "only sshd is left")
        [sshd] = descendants(host.sshd.pid)
        return sum(map(int, proc_stat_fields(sshd)[11:15])) / os.sysconf("SC_CLK_TCK")

    def of_children():
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    def milliseconds(on, used):
        readings = [used()]
        for count in (1, TASKS + 1):
            sweep(lab, on, count)
            readings.append(used())
        return (readings[2] - 2 * readings[1] + readings[0]) / TASKS * 1000

    rounds = [(milliseconds(host, of_host), milliseconds(None, of_children)) for _ in range(3)]
    remote, local = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"CPU for a task with one small output: {remote:.1f} ms of all the host's processes, "
        f"{local:.1f} ms in all for a local one; {remote / local:.2f} times, aim {TIMES_LOCAL_MAX}"
    )
    assert remote <= TIMES_LOCAL_MAX * local


def turns(lab):
    near, far = lab.isolated_host(), lab.isolated_host()
    SlowLine(lab, far, round_trip=0.1)
    for title, host, keys in (
        ("parallel = 1", near, "parallel = 1"),
        ("parallel = 1, round trips of 100 ms", far, "parallel = 1"),
        ("reuse", near, "parallel = 1\nreuse = true"),
        ("reuse, round trips of 100 ms", far, "parallel = 1\nreuse = true"),
        ("all wait for the slot", near, ""),
    ):
        first, *_, last = sweep(lab, host, TURNS + 1, keys)
        print(f"from one task to the next, {title}: {(last - first) / TURNS * 1000:.0f} ms")


def many(lab):
    hosts = [lab.isolated_host() for _ in range(50)]
    with up(lab, 50) as (_, seconds):
        await_commands(hosts, [1] * 50)
    print(f"50 hosts: one node each after {seconds:.1f} s, {sum(h.logins() for h in hosts)} logins")


def cluster_on(lab, shape):
    names = [host.name for host in lab.hosts]
    return Cluster.start(shape, providers=[SshProvider(names, slots=3, ssh_config=lab.config)])


def partition(lab):
    hosts = [lab.isolated_host() for _ in range(5)]
    with cluster_on(lab, workers(5)) as cluster:
        cluster.wait_converged(60)
        before = [host.processes("sleep") for host in hosts]
        for host in hosts[:3]:
            host.plug(False)
        time.sleep(60)
        print("after a minute:", *states(cluster))
        for host in hosts[:3]:
            host.plug(True)
        until(lambda: states(cluster) == ["running"] * 5, "it heals")
        time.sleep(70)  # What the old connections had sent arrives only now.
        assert [host.processes("sleep") for host in hosts] == before
        print(f"healed: the same 5 processes, {restarts(cluster)} restarts")


def power(lab):
    hosts = [lab.isolated_host(), lab.isolated_host()]
    shape = workers(1, "sleep 5; echo up; exec sleep 1000", ready=ReadyCheck(output="up"))
    with cluster_on(lab, shape) as cluster:
        await_commands(hosts, [1, 0])
        hosts[0].power_off()
        print(failure(cluster), "->", cluster.wait_converged(60).nodes[0].details["host"])
        hosts[0].power_on()
        until(lambda: not hosts[0].places(), "its old place is removed")


def typed(lab, line, code=0, *, shows=True):
    """What the command line prints in the lab's project."""
    words = [sys.executable, "-m", "cluster_reconciler", *shlex.split(line)]
    done = subprocess.run(words, cwd=lab.folder, check=False, timeout=300, **PIPES)
    if shows:
        print(f"$ cluster-reconciler {line}\n{done.stdout}", end="", flush=True)
    assert code in {None, done.returncode}, (done.returncode, done.stdout)
    return done.stdout


@contextmanager
def in_background(lab):
    """Two nodes on three hosts, with all defaults."""
    hosts = [lab.isolated_host() for _ in range(3)]
    outage_kit.write_project(lab.folder, lab, {"w": outage_kit.workers(2)})
    try:
        typed(lab, "up -d -q")
        await_commands(hosts, [1, 1, 0])
        yield hosts
    finally:
        typed(lab, "down --timeout 20s", None)
        for run in filter(lambda run: run.pid, list_runs()):
            os.kill(run.pid, signal.SIGKILL)


def outage(lab):
    with in_background(lab) as hosts:
        began = time.monotonic()
        hosts[0].power_off()
        while "hosts gone" not in typed(lab, "status", shows=False):
            time.sleep(1)
        noticed = time.monotonic() - began
        typed(lab, outage_kit.hint_in(typed(lab, "status"), "hosts gone"))
        assert "2 of 2 nodes are running" in typed(lab, "status", shows=False)
        whole = time.monotonic() - began
        await_commands(hosts, [0, 1, 1])
        typed(lab, "hosts")

        hosts[0].power_on()
        until(lambda: not hosts[0].places(), "its old place is removed")
        typed(lab, "scale w=3 -q")
        await_commands(hosts, [1, 1, 1])
        typed(lab, "hosts")
    print(f"the status names the command after {noticed:.0f} s; whole again after {whole:.0f} s")
    assert whole < 60


def restart(lab):
    with in_background(lab) as hosts:
        hosts[0].plug(False)
        assert "hosts gone" in typed(lab, "down --timeout 15s", 1)
        began = time.monotonic()
        typed(lab, "up -d --timeout 30s")
        seconds = time.monotonic() - began
        await_commands(hosts, [1, 1, 1])

        hosts[0].plug(True)
        until(lambda: not hosts[0].processes("sleep"), "its old node is ended")
    print(f"after a `down` that waits for a host, `up -d` takes {seconds:.0f} s")


if __name__ == "__main__":
    parser = parser_of(".ssh_hosts", __doc__)
    parser.add_argument("parts", nargs="*")
    parts = parser.parse_args().parts
    for proof in (cost, tasks, turns, many, partition, power, outage, restart):
        if proof.__name__ in (parts or [proof.__name__]):
            with tempfile.TemporaryDirectory() as folder, Lab(folder) as made:
                os.environ["XDG_STATE_HOME"] = folder
                proof(made)
                assert_clean(made.hosts)
                print(f"{proof.__name__}: nothing is left", flush=True)

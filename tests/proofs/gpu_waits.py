"""Measures how long a GPU waits for files, beside the same work done with ssh and rsync.  Needs root.

sweep     the mean idle time between tasks of 4 s that each write 12 MB, at 5 MB/s
reuse     the same with `reuse`, on one machine at the simulator of Vast.ai
pipeline  the gap between two steps on one host, after 24 MB, at 2 MB/s up and 10 MB/s down
inputs    the bytes written on the host for 12 tasks with one input of 50 MB, against one rsync

The host is a real sshd on this computer, with one slot and one simulated GPU.  Except for `inputs`,
it is behind a relay with a round trip of 50 ms.  By hand, each `ssh` and `rsync` logs in anew.  The
tasks themselves note when they begin and end.  The bytes are those that the kernel counts for the
host's processes, so TMPDIR must not be on a tmpfs.
"""

import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path

from cluster_reconciler.executors.node.machine import descendants, read_proc
from tests.kits.clouds.vast_kit import environment, project_at_vast
from tests.kits.gpus.kit import A100, Machine
from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.slow_line import SlowLine, proxy_command
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of
from tests.proofs.transfer_speed import noise

MB, ROUND_TRIP_S, SWEEP_RATE = 10**6, 0.05, 5 * 10**6
INPUT_TASKS = 12
JOB = "restart = 'on-failure'\noutputs = ['out']"


def noting_times(work):
    """Return a command that does `work` in between two readings of the clock."""
    return f"mkdir -p out && date +%s.%N >out/began && {work} && date +%s.%N >out/ended"


def writing(megabytes):
    return f"head -c {megabytes * MB} /dev/urandom >out/weights"


def gaps(folders):
    """Return the seconds between the tasks whose outputs are in these folders."""
    spans = sorted(
        [float((folder / "out" / name).read_text()) for name in ("began", "ended")]
        for folder in folders
    )
    found = [later[0] - earlier[1] for earlier, later in pairwise(spans)]
    assert min(found) > 0, "two tasks have run at once"
    return found


class Bench:
    """A user with a project and a lab."""

    def __init__(self, home, lab, options):
        self.home, self.lab, self.options = home, lab, options
        self.project = home / "work"
        self.project.mkdir()
        self.ssh = f"ssh -F {shlex.quote(str(lab.config))}"
        self.rsync = f"rsync -a -e {shlex.quote(self.ssh)}"

    def add_gpu_host(self, **rates):
        gpu = Machine(self.home / "gpu", [A100])
        path = f"{gpu.bin}:{os.path.dirname(node_python())}:/usr/bin:/bin"
        host = self.lab.host(f"SetEnv HOME={self.lab.folder}/h0 PATH={path}")
        SlowLine(self.lab, host, round_trip=ROUND_TRIP_S, **rates)

    def up(self, groups, provider=""):
        """Run these groups, by default on the lab's host, and return the folders of the results."""
        ssh = f"[providers.ssh]\nhosts = ['h0']\nslots = 1\nssh_config = '{self.lab.config}'\n"
        (self.project / "cluster.toml").write_text(f"name = 'bench'\n{provider or ssh}{groups}")
        done = subprocess.run(
            [self.options.program, "up"], cwd=self.project, text=True, check=False,
            env=os.environ | environment(self.home), stdin=subprocess.DEVNULL, capture_output=True,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return [out.parent for out in self.project.glob("outputs/*/out")]

    def by_hand(self, commands):
        """Run each command with ssh, download its outputs with rsync, and return their folders."""
        top = Path(tempfile.mkdtemp(dir=self.home))
        lines = []
        for number, command in enumerate(commands):
            there = f"{top.name}/{number}"
            remote = shlex.quote(f"mkdir -p ~/{there} && cd ~/{there} && {command}")
            lines += f"{self.ssh} h0 {remote}", f"{self.rsync} h0:~/{there} {top}"
        subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)
        return [*top.iterdir()]


def idle_time(bench, keys, provider=""):
    bench.add_gpu_host(rate=SWEEP_RATE)
    count, megabytes = bench.options.tasks, 12 * bench.options.scale
    task = noting_times(f"{writing(megabytes)} && sleep {4 * bench.options.scale}")
    group = f"[groups.trial]\ncount = {count}\ncommand = '{task}'\n{JOB}\n{keys}\n"
    ours = bench.up(group, provider)
    assert [(one / "out/weights").stat().st_size for one in ours] == [megabytes * MB] * count
    return (statistics.mean(gaps(side)) for side in (ours, bench.by_hand([task] * count)))


def sweep(bench):
    return idle_time(bench, "provider = 'ssh'\ngpu = 'A100'")


def reuse(bench):
    (bench.home / ".ssh").mkdir()
    proxy = proxy_command(bench.home / "sent", SWEEP_RATE, ROUND_TRIP_S)
    (bench.home / ".ssh/config").write_text(proxy)
    with project_at_vast(bench.home, speed=20, load=0.1, lag=0.1) as vast:
        provider = f"[providers.vast]\nimage = 'pytorch/pytorch'\n{vast.fake.table()}"
        figures = idle_time(bench, "provider = 'vast'\nreuse = true\nparallel = 1", provider)
        assert len(vast.fake.rentals) == 1 and not vast.fake.existing()
    return figures


def pipeline(bench):
    bench.add_gpu_host(rate=2 * MB, rate_back=10 * MB)
    first = noting_times(f"{writing(24 * bench.options.scale)} && cksum <out/weights >out/sum")

    def second(folder):
        return noting_times(f"cksum <{folder}/out/weights | cmp - {folder}/out/sum")

    keys = f"provider = 'ssh'\ngpu = 'A100'\n{JOB}"
    groups = (
        f"[groups.train]\n{keys}\ncommand = '{first}'\n"
        f"[groups.score]\n{keys}\ncommand = '{second('outputs/train-0')}'\nafter = ['train']\n"
    )
    rounds = [
        (*gaps(bench.up(groups)), *gaps(bench.by_hand([first, second("../0")]))) for _ in range(3)
    ]
    return map(statistics.median, zip(*rounds, strict=True))


def inputs(bench):
    # As process 1 of its namespace, this sshd inherits the counts of all processes that have ended.
    host = bench.lab.isolated_host()
    (sshd,) = descendants(host.sshd.pid)
    noise(bench.project / "data/images", 50 * bench.options.scale)

    def megabytes_written():
        until(lambda: [*descendants(host.sshd.pid)] == [sshd], "the host is idle", takes_s=60)
        return int(re.search(rb"\nwrite_bytes: (\d+)", read_proc(sshd, "io"))[1]) / MB

    results = bench.up(
        f"[groups.trial]\nprovider = 'ssh'\ncount = {INPUT_TASKS}\ninputs.data = 'data'\n"
        f"command = 'mkdir out && cksum <data/images >out/sum'\n{JOB}\n"
    )
    ours = megabytes_written()
    expected = subprocess.check_output("cksum <data/images", shell=True, cwd=bench.project)
    assert [(one / "out/sum").read_bytes() for one in results] == [expected] * INPUT_TASKS
    subprocess.run(f"{bench.rsync} data h0:{host.home}", shell=True, cwd=bench.project, check=True)
    return ours, megabytes_written() - ours


PARTS = {
    "sweep": (sweep, "s", 0.25),
    "reuse": (reuse, "s", 1.2),
    "pipeline": (pipeline, "s", 1.2),
    "inputs": (inputs, "MB", 4),
}
"""Each part's function, its unit, and the highest ratio that passes.  With `reuse`, downloads do not
overlap with tasks, so that limit only guards against a slowdown.
"""


def main():
    parser = parser_of(".gpu_waits", __doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--tasks", type=int, default=8, help="for `sweep` and `reuse`")
    parser.add_argument("--scale", type=int, default=1, help="multiplies all sizes and task times")
    parser.add_argument(
        "--program",
        type=os.path.abspath,
        default=Path(sys.executable).with_name("cluster-reconciler"),
        help="the `cluster-reconciler` of the installation to measure",
    )
    options, missed = parser.parse_args(), []
    for name in options.only:
        measure, unit, limit = PARTS[name]
        with tempfile.TemporaryDirectory() as folder, Lab(Path(folder, "lab")) as lab:
            ours, theirs = measure(Bench(Path(folder), lab, options))
        figures = f"{ours:.2f} {unit}, by hand {theirs:.2f} {unit}"
        print(f"{name:9} {figures}, ratio {ours / theirs:.2f} (limit: {limit:g})", flush=True)
        missed += [name] * (ours / theirs > limit)
    assert not missed, f"these parts exceed their limit: {', '.join(missed)}"


if __name__ == "__main__":
    main()

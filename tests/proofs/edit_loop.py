"""Measures editing and running on an SSH host, in turns with rsync and ssh by hand.

edit      from an edited line until `up` exits, against `rsync && ssh && rsync`
master    the same, with an open ControlMaster for both
install   the same for a package with `install`; by hand, it runs from its folder without a build
reuse     the same as `edit`, with `reuse`, `idle_timeout` and `retries = 0`
timeline  when each step of one `up` is first seen, by polling the files at both ends
inputs    the bytes sent for an edit, beside unchanged `inputs`
service   the first `up -d` of a service with a large `copy`, without the relay, against rsync
slow      an upload at 1 Mbit/s that breaks once, while a service on the same host must stay up

The project has 500 source files and the shape file that `init` writes.  The host is a real sshd on
loopback, behind a relay with a round trip of 50 ms.  Times are medians without the first `up`.
"""

import json
import os
import random
import resource
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.kits.lab_project import offline, write_lab, write_wheels
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import until
from tests.kits.wheels import UV
from tests.proofs.command_line import parser_of
from tests.proofs.transfer_speed import noise, timed

FILES, ROUND_TRIP_S, SLOW_RATE, SLOW_MEGABYTES = 500, 0.05, 125_000, 2
COMMAND = "python3 train.py"


class Project:
    """A project with its own user and host."""

    def __init__(self, folder, lab, options):
        self.home, self.lab, self.options = folder, lab, options
        self.folder, self.host = folder / "project", lab.host()
        self.imports, self.edits = "", 0
        self.ssh = f"ssh -F {shlex.quote(str(lab.config))}"
        chance = random.Random(0)
        names = [f"name_{chance.randbytes(3).hex()}" for _ in range(300)]
        for number in range(FILES):
            (package := self.folder / f"package{number // 25}").mkdir(parents=True, exist_ok=True)
            lines = ("{} = {}({})\n".format(*chance.sample(names, 3)) for _ in range(150))
            (package / f"module{number}.py").write_text("".join(lines))
        (folder / ".ssh").mkdir()
        (folder / ".ssh/config").symlink_to(lab.config)
        self.edit()

    def add_relay(self, **limits):
        self.line = SlowLine(self.lab, self.host, round_trip=ROUND_TRIP_S, **limits)

    def run(self, line):
        env = {**os.environ, "HOME": str(self.home), "XDG_STATE_HOME": f"{self.home}/state"}
        words = [self.options.program, *shlex.split(line)]
        done = subprocess.run(
            words, cwd=self.folder, env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def by_hand(self, line):
        subprocess.run(["sh", "-c", line], cwd=self.folder, check=True)

    def init_job(self, flags="", keys=""):
        self.run(f"init --job --host h0 --outputs result {flags} -- {COMMAND}")
        self.append(keys)

    def append(self, keys):
        with (self.folder / "cluster.toml").open("a") as file:
            file.write(keys)

    def edit(self):
        self.edits += 1
        # Each edit changes the size, because rsync compares times only to the second.
        line = f"open('result', 'w').write('{'x' * self.edits}')\n"
        (self.folder / "train.py").write_text(self.imports + line)

    def our_turn(self):
        return self._turn(self.run, "up", self.folder / "outputs/worker-0/result")

    def manual_turn(self):
        rsync = f"rsync -a -e {shlex.quote(self.ssh)}"
        there = f"{self.host.home}/manual"
        line = (
            f"{rsync} --exclude outputs --exclude .cluster-results ./ h0:{there} && "
            f"{self.ssh} h0 'cd {there} && PYTHONPATH=src:{self.home}/site {COMMAND}' && "
            f"{rsync} h0:{there}/result {self.home}/result"
        )
        return self._turn(self.by_hand, line, self.home / "result")

    def _turn(self, run, line, result):
        """Edit and run.  Return the seconds, local CPU seconds, bytes sent and logins."""
        self.edit()
        before = self._counters()
        seconds = timed(run, line)
        assert result.read_text() == "x" * self.edits
        return seconds, *(now - then for now, then in zip(self._counters(), before, strict=True))

    def _counters(self):
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime, self.line.sent, self.host.logins()


def describe(turn):
    return "{:.2f} s (CPU {:.2f} s, {:,.0f} bytes sent, logins: {:g})".format(*turn)


def compare(project):
    turns = [(project.our_turn(), project.manual_turn()) for _ in range(project.options.rounds + 1)]
    ours, theirs = (
        [*map(statistics.median, zip(*side, strict=True))] for side in zip(*turns[1:], strict=True)
    )
    print(f"  first up  {describe(turns[0][0])}")
    print(f"  up        {describe(ours)}\n  by hand   {describe(theirs)}")
    print(f"  ratio     {ours[0] / theirs[0]:.2f}")


def edit(project):
    project.add_relay()
    project.init_job()
    compare(project)


def master(project):
    project.add_relay()
    project.lab.configure_first(f"ControlPath {project.home}/master")
    project.lab.master(project.host)
    project.init_job()
    compare(project)


def install(project):
    project.add_relay()
    write_lab(project.folder)
    write_wheels(wheels := project.home / "wheels")
    shutil.unpack_archive(next(wheels.glob("tiny-1.0-*")), project.home / "site", "zip")
    (project.host.home / ".local/bin").mkdir(parents=True)
    (project.host.home / ".local/bin/uv").symlink_to(UV)
    project.imports = "import lab\n"
    project.init_job(keys=offline(wheels))
    compare(project)


def reuse(project):
    project.add_relay()
    project.init_job(keys='reuse = true\nidle_timeout = "15m"\nretries = 0\n')
    try:
        compare(project)
    finally:
        project.run("down")


def timeline(project):
    project.add_relay()
    project.init_job()
    project.our_turn()
    host, logins = project.host, project.host.logins()
    until(lambda: not host.processes(), "the first run has left the host")
    shutil.rmtree(project.folder / "outputs/worker-0")
    project.edit()

    def node_has(name):
        return any((node / name).exists() for node in host.places())

    steps = {
        "the run is recorded": lambda: any(project.home.glob("state/*/runs/*/run.json")),
        "the snapshot is saved": lambda: any(project.home.glob("state/*/runs/*/*/trees/*.list")),
        "the host accepts the login": lambda: host.logins() > logins,
        "the host accepts a second login": lambda: host.logins() > logins + 1,
        "the node has a folder": host.places,
        "the code has arrived": lambda: node_has("code.name"),
        "the job has written its result": lambda: node_has("work/result"),
        "the result is downloaded": (project.folder / "outputs/worker-0/result").exists,
    }
    with ThreadPoolExecutor(1) as thread:
        began, up = time.monotonic(), thread.submit(project.run, "up")
        steps["`up` exits"] = up.done
        while "`up` exits" in steps:
            for step in [step for step, has_happened in steps.items() if has_happened()]:
                print(f"  {time.monotonic() - began:5.2f} s  {step}")
                del steps[step]
            time.sleep(0.01)
        up.result()


def inputs(project):
    project.add_relay()
    for number in range(10):
        noise(project.folder / f"data/{number}", project.options.input_megabytes // 10)
    project.init_job("--inputs data")
    print(f"  first up  {describe(project.our_turn())}")
    print(f"  an edit   {describe(project.our_turn())}")


def service(project):
    host, turns = project.host, []
    noise(project.folder / "weights", project.options.copy_megabytes)
    project.run("init --host h0 'echo up; exec sleep 1000'")
    project.append('ready.output = "up"\n')
    rsync = f"rsync -a -e {shlex.quote(project.ssh)} ./ h0:{host.home}/manual"
    for _ in range(project.options.rounds):
        try:
            ours = timed(project.run, "up -d")
        finally:
            project.run("down")
        until(lambda: not host.processes(), "the run has left the host")
        turns.append((ours, timed(project.by_hand, rsync)))
        for folder in ".local", "manual":
            shutil.rmtree(host.home / folder)
    ours, theirs = map(statistics.median, zip(*turns, strict=True))
    print(f"  up -d {ours:.2f} s, rsync {theirs:.2f} s, ratio {ours / theirs:.2f}")


def slow(project):
    project.add_relay(rate=SLOW_RATE)
    host, line, size = project.host, project.line, SLOW_MEGABYTES * 10**6
    noise(weights := project.folder / "app/weights", SLOW_MEGABYTES)
    project.append(
        'name = "slow"\n[providers.ssh]\nhosts = ["h0"]\nslots = 2\n'
        '[groups.service]\nprovider = "ssh"\ncommand = "exec sleep 1000"\n'
    )
    project.run("up -d --keep")
    try:
        pids, sent_at_start, began = host.processes("sleep"), line.sent, time.monotonic()
        project.append(
            '[groups.job]\nprovider = "ssh"\ncopy = "app"\nrestart = "never"\n'
            f'command = "cmp weights {weights} && touch ~/arrived"\n'
        )
        with ThreadPoolExecutor(1) as thread:
            applied = thread.submit(project.run, "apply --yes")
            until(lambda: line.sent - sent_at_start > 0.75 * size, "most is sent", takes_s=60)
            logins, sent_at_break = host.logins(), line.sent
            host.hang_up()
            until((host.home / "arrived").exists, "the job has its file", takes_s=60)
            applied.result()
        print(f"  {size:,} bytes arrived intact after {time.monotonic() - began:.0f} s")
        print(f"  before the break: {sent_at_break - sent_at_start:,} bytes, logins: {logins}")
        print(f"  after it: {line.sent - sent_at_break:,} bytes, logins: {host.logins() - logins}")
        for node in json.loads(project.run("status --json"))["nodes"]:
            print(f"  {node['node']}: {node['state']}, {node['restarts']} restarts")
        assert pids and host.processes("sleep") == pids, "the service was restarted"
    finally:
        project.run("down")


PARTS = {
    part.__name__: part for part in (edit, master, install, reuse, timeline, inputs, service, slow)
}


def main():
    parser = parser_of(".edit_loop", __doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--input-megabytes", type=int, default=1000)
    parser.add_argument("--copy-megabytes", type=int, default=300)
    parser.add_argument(
        "--program",
        type=os.path.abspath,
        default=Path(sys.executable).with_name("cluster-reconciler"),
        help="the `cluster-reconciler` of the installation to measure",
    )
    options = parser.parse_args()
    for name in options.only:
        print(name, flush=True)
        with tempfile.TemporaryDirectory() as folder, Lab(Path(folder, "lab")) as lab:
            PARTS[name](Project(Path(folder), lab, options))


if __name__ == "__main__":
    main()

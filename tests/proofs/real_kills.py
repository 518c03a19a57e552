"""Kills a background reconciler at random moments while nodes come, go and change.  Needs root.

One run has a group on this machine, one on SSH hosts and one in Docker.  Each round changes every
group, kills the reconciler, often kills the next one during its start, and waits until all is
whole.  The witnesses are /proc and a file to which each command adds a line when it starts.
"""

import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

from cluster_reconciler import connect, list_runs
from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import Lab
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

KINDS = ("process", "ssh", "docker")
FAULTS = ("lost", "doubled", "needless", "left")
MARK = str(10_000_000 + os.getpid())


def commands():
    """The pid and version of each living command, by node."""
    found = defaultdict(list)
    for pid in (int(name) for name in os.listdir("/proc") if name.isdecimal()):
        if read_proc(pid, "cmdline") == f"sleep\0{MARK}\0".encode():
            env = dict(
                one.partition("=")[::2] for one in read_proc(pid, "environ").decode().split("\0")
            )
            with suppress(KeyError):  # It has just ended.
                version = int(env["VERSION"])
                found[env["CLUSTER_RECONCILER_NODE"]].append((pid, version))
    return found


class Trial:
    def __init__(self, folder, lab, engine, seed):
        self.folder, self.lab, self.engine, self.chance = folder, lab, engine, random.Random(seed)
        self.file, self.starts = folder / "cluster.toml", folder / "starts"
        self.counts, self.versions = dict.fromkeys(KINDS, 2), dict.fromkeys(KINDS, 0)
        self.tally, self.seconds, self.doubles, self.kills = Counter(), [], set(), 0
        self.ended = threading.Event()
        self.write()

    def write(self):
        groups = (
            f"[groups.{kind}]\nprovider = '{kind}'\ncount = {self.counts[kind]}\n"
            f"command = 'echo $CLUSTER_RECONCILER_NODE >> {self.starts}; exec sleep {MARK}'\n"
            f"env.VERSION = '{self.versions[kind]}'\nmax_unavailable = 2\n"
            "shape.options.join_after = '0.2'\n"
            for kind in KINDS
        )
        self.file.write_text(
            "name = 'kills'\nunattended = '3m'\n[retry]\ninitial_delay = 0.1\nstable_after = 0.1\n"
            f"[providers.ssh]\nhosts = ['h0', 'h1']\nslots = 2\nssh_config = '{self.lab.config}'\n"
            f"[providers.docker]\nhost = '{self.engine.host}'\nimage = '{IMAGE}'\nnetwork = 'host'\n"
            f"mounts = ['{self.folder}:{self.folder}']\n{''.join(groups)}"
        )

    def nodes(self, kind):
        return [f"{kind}-{index}" for index in range(self.counts[kind])]

    def watch(self):
        while not self.ended.wait(0.1):
            for node, found in commands().items():
                if sum(bool(read_proc(pid, "cmdline")) for pid, _ in found) > 1:
                    self.doubles.add((node, *found))

    def change(self):
        """Returns the nodes that have a reason to start once."""
        run, chance, may_start = connect(), self.chance, []
        ways = {kind: chance.choice(("apply", "scale", "restart", "die", "rest")) for kind in KINDS}
        for kind in (kind for kind in KINDS if ways[kind] == "apply"):
            self.versions[kind] += 1
            may_start += self.nodes(kind)
        if may_start:
            self.write()
            run.apply(self.file, wait=False)
        for kind, way in ways.items():
            node, before = chance.choice(self.nodes(kind)), self.counts[kind]
            if way == "scale":
                self.counts[kind] = chance.choice([n for n in (1, 2, 3) if n != before])
                run.scale({kind: self.counts[kind]}, wait=False)
                may_start += self.nodes(kind)[before:]
            elif way == "restart":
                run.restart(node, wait=False)
            elif way == "die":
                os.kill(commands()[node][0][0], signal.SIGKILL)
            may_start += [node] * (way in {"restart", "die"})
        return may_start

    def kill(self, pid, within):
        time.sleep(self.chance.uniform(0, within))
        os.kill(pid, signal.SIGKILL)
        until(lambda: not read_proc(pid, "cmdline"), "it ends")
        self.kills += 1

    def up(self, python=sys.executable):
        words = [python, "-m", "cluster_reconciler", "up", "-d", "--timeout", "90s", self.file]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def round(self):
        self.starts.write_text("")
        [run] = list_runs()
        may_start = self.change()
        self.kill(run.pid, self.chance.choice((0.05, 0.3, 1.5)))
        while self.chance.random() < 0.5:
            words = [sys.executable, "-m", "cluster_reconciler", "up", "--service", self.file]
            with subprocess.Popen(
                words, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
            ) as one:
                until(lambda: list_runs()[0].pid == one.pid, "it has the run")
                self.kill(one.pid, min(self.seconds, default=2))
        began = time.monotonic()
        said = self.up()
        self.seconds.append(time.monotonic() - began)
        if faults := self.judge(may_start):
            print(f"after kill {self.kills}: {dict(faults)}, might start: {may_start}\n{said}")
            for event in connect().events(tail=60, steps=True):
                print("   ", event.at, event.node, event.text, flush=True)

    def judge(self, may_start):
        found, starts, faults = commands(), Counter(self.starts.read_text().split()), Counter()
        machines = {
            "process": len(list(self.folder.glob("cluster-reconciler/run-*/*/identity.json"))),
            "ssh": sum(len(host.places()) for host in self.lab.hosts),
            "docker": len(self.engine.containers()),
        }
        for kind in KINDS:
            wanted = self.nodes(kind)
            for node in wanted:
                runs = self.versions[kind] in dict(found[node]).values()
                faults[kind, "lost"] += not runs or starts[node] < may_start.count(node)
                faults[kind, "needless"] += max(0, starts[node] - may_start.count(node))
                self.tally[kind, "starts"] += starts[node]
            faults[kind, "left"] = max(0, machines[kind] - len(wanted))
            faults[kind, "left"] += sum(n.startswith(kind) and n not in wanted for n in found)
        self.tally += faults
        return +faults

    def report(self):
        self.tally.update((node.partition("-")[0], "doubled") for node, *_ in self.doubles)
        for kind in KINDS:
            print(
                f"{kind:8}",
                *(f"{what} {self.tally[kind, what]:<4}" for what in ("starts", *FAULTS)),
            )
        whole = f"median {statistics.median(self.seconds):.1f} s, at most {max(self.seconds):.1f} s"
        print(f"{self.kills} kills in {len(self.seconds)} rounds; whole again: {whole}")
        return any(self.tally[kind, what] for kind in KINDS for what in FAULTS)


def main():
    parser = parser_of(".real_kills", __doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--older", default=sys.executable, help="the Python of the first `up -d`")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name, Lab(f"{name}/lab") as lab, own_engine() as engine:
        os.environ["XDG_STATE_HOME"] = name
        lab.host(), lab.host()
        trial = Trial(Path(name), lab, engine, options.seed)
        threading.Thread(target=trial.watch, daemon=True).start()
        try:
            trial.up(options.older)
            with suppress(KeyboardInterrupt):
                while trial.kills < options.kills:
                    trial.round()
        finally:
            assert connect().down().drained
            trial.ended.set()
        trial.counts = dict.fromkeys(KINDS, 0)
        trial.judge([])
        return trial.report()


if __name__ == "__main__":
    sys.exit(main())

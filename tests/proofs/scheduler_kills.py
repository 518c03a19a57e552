"""Kills the reconciler at random moments on real Slurm and Kubernetes.  Needs root for the clusters.

The reconciler's user is not root.  One service must never restart, another gets new machines in most
rounds, and a sweep goes on.  Each command holds a connection to a witness for as long as it runs.
"""

import ctypes
import random
import socket
import socketserver
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.kits.schedulers.alice import CLUSTERS, alice_on
from tests.kits.schedulers.box import ADDRESS
from tests.proofs.command_line import parser_of

NODE = f"""
import os, socket
link = socket.create_connection(("{ADDRESS}", 9000))
name, mark = os.environ["CLUSTER_RECONCILER_NODE"], os.urandom(8).hex()
link.sendall(f"{{name}} {{os.environ.get('VERSION', 0)}} {{mark}}\\n".encode())
assert link.recv(1)
with open("result", "w") as file:
    file.write(mark)
"""
FILE = """
name = "kills"
unattended = "10m"
[groups.steady]
provider = "cluster"
count = 2
copy = "code"
command = "exec python3 -S node.py"
[groups.changing]
provider = "cluster"
count = 2
copy = "code"
command = "exec python3 -S node.py"
memory = "{memory}m"
env.VERSION = "{version}"
[groups.task]
provider = "cluster"
count = {tasks}
parallel = 3
copy = "code"
command = "exec python3 -S node.py"
restart = "on-failure"
retries = 0
outputs = ["result"]
"""


class Witness(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__((ADDRESS, 9000), None)
        self.starts, self.marks, self.running, self.doubles = Counter(), {}, {}, []
        self.lock = threading.Lock()

    def finish_request(self, link, _address):
        with link.makefile() as lines:
            if not (line := lines.readline()):
                return
        name, version, mark = line.split()
        with self.lock:
            if name in self.running and _is_open(self.running[name][0]):
                self.doubles.append(f"{name}@{self.running[name][1]} and @{version}")
            self.starts[name, version] += 1
            self.marks[name], self.running[name] = mark, (link, int(version))
        link.recv(1)
        with self.lock:
            if self.running[name][0] is link:
                del self.running[name]

    def versions(self, group):
        with self.lock:
            return {name: one[1] for name, one in self.running.items() if name.startswith(group)}


def _is_open(link):
    try:
        return bool(link.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return True


def witness_in(cluster):
    def make():
        with open(f"/proc/{cluster.pid}/ns/net") as network:
            assert not ctypes.CDLL(None).setns(network.fileno(), 0)
        return Witness()

    with ThreadPoolExecutor(1) as thread:  # Only that thread changes its network.
        witness = thread.submit(make).result()
    threading.Thread(target=witness.serve_forever, daemon=True).start()
    cluster.callback(witness.server_close)
    cluster.callback(witness.shutdown)
    return witness


class Trial:
    def __init__(self, alice, kills, seed, options):
        self.options = options
        self.alice, self.tasks, self.chance = alice, kills + 2, random.Random(seed)
        self.witness, self.released, self.version = witness_in(alice.cluster), set(), 0
        (alice.folder / "code").mkdir()
        (alice.folder / "code/node.py").write_text(NODE)

    def up(self):
        version = self.version
        self.alice.write(FILE.format(memory=200 + version, version=version, tasks=self.tasks))
        return self.alice.up(*self.options)

    def waiting(self):
        return sorted(self.witness.versions("task").keys() - self.released)

    def release(self, tasks):
        for task in tasks:
            self.released.add(task)
            self.witness.running[task][0].sendall(b"!")

    def is_changed(self):
        return [*self.witness.versions("changing").values()] == [self.version] * 2

    def round(self):
        """The kill comes during the takeover, during a change, or after one."""
        self.version += self.chance.random() < 0.7
        up, way = self.up(), self.chance.choice(("early", "early", "task", "changed"))
        if way != "early":
            self.alice.cluster.until(self.waiting if way == "task" else self.is_changed)
            self.release(self.waiting()[:1])
        time.sleep(
            self.chance.uniform(0.3, 3) if way == "early" else 0.01 * 200 ** self.chance.random()
        )
        assert up.outer.poll() is None, "`up` ended before its kill"
        up.kill()
        if way == "early":
            self.release(self.waiting()[:1])

    def finish(self):
        up, until = self.up(), self.alice.cluster.until
        while len(self.released) < self.tasks - 1:
            self.release(until(self.waiting)[:1])
        until(lambda: self.is_changed() and self.waiting() and len(self.alice.machines()) == 5)
        steady = len(self.witness.versions("steady"))
        self.release(self.waiting())  # The run ends with its last job.
        assert up.outer.wait(120) == 0
        marks, starts, results = self.witness.marks, self.witness.starts, self.results()
        return {
            "lost": [name for name in self.released if results.get(name) != marks[name]]
            + ["a steady node"] * (2 - steady),
            "doubled": self.witness.doubles,
            "started again": [f"{name}@{v}" for (name, v), times in starts.items() if times > 1],
            "left": [*self.alice.left(), *self.witness.versions("")],
        }

    def results(self):
        return {
            one.parent.name: one.read_text() for one in self.alice.folder.glob("outputs/*/result")
        }


def kills_on(alice, kills, seed=0, options=()):
    """What went wrong, by its kind.  `options` are those of `up`."""
    trial = Trial(alice, kills, seed, options)
    for _ in range(kills):
        trial.round()
    faults = trial.finish()
    print(f"{kills} kills, {trial.tasks} tasks, {trial.version} changes:", end=" ")
    print(
        *(f"{len(which)} {what} {which or ''}".strip() for what, which in faults.items()), sep=", "
    )
    return {what: which for what, which in faults.items() if which}


def main():
    parser = parser_of(".scheduler_kills", __doc__)
    parser.add_argument("kind", choices=CLUSTERS)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--finish", action="store_true", help="jobs need no reconciler")
    options = parser.parse_args()
    hosts = {"hosts": 3} if options.kind == "slurm" else {}
    with (
        tempfile.TemporaryDirectory() as folder,
        alice_on(options.kind, Path(folder), **hosts) as alice,
    ):
        words = ["--unattended=finish"] * options.finish
        return bool(kills_on(alice, options.kills, options.seed, words))


if __name__ == "__main__":
    sys.exit(main())

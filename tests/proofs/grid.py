"""Grids with `reuse` at the stand-in of Vast.ai, judged by what the tasks tell a witness.

    python -m tests.proofs.grid [faults] [share] [--seed N]

`faults` runs 24 tasks with a bad host, a lost bid and 30 kills of the reconciler, and then grows the
grid to 36.  `share` measures how much of the billed time is work.  It needs root.
"""

import json
import random
import re
import socketserver
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from tests.kits.clouds.vast_kit import project_at_vast
from tests.proofs.command_line import parser_of

KILLS, PAUSE_S, BAD_HOST, SHARE_MIN = 30, 8, 501, 0.9
TASKS, TASK_S, SETUP_S = 48, 25, 15
GROUP = "image = 'pytorch/pytorch'\nparallel = 3\nrestart = 'on-failure'\nsummary = 'result.json'\n"
TOP = "unattended = 'finish'\nbudget = { total = 5.00 }"
TRAIN = """
import json, os, socket, sys

open(setting := f"{os.environ['lr']} {os.environ['seed']}", "w").close()
assert sorted(os.listdir()) == [setting, "cluster.toml", "env", "train.py"], os.listdir()
if "IS_BROKEN" in os.environ:
    sys.exit("CUDA error: unknown error")
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as witness:
    witness.sendall(f"{os.environ['CONTAINER_ID']} {setting}\\n".encode())
    ticket = int(witness.makefile().readline())
json.dump({"ticket": ticket}, open("result.json", "w"))
"""


class Witness(socketserver.ThreadingTCPServer):
    """A task works until it gets a ticket, which it makes its result.  The first one to come after
    `outbid` is set loses its machine instead."""

    daemon_threads = True

    def __init__(self, fake):
        super().__init__((fake.host, 0), None)
        self.fake, self.free, self.lock = fake, threading.Semaphore(0), threading.Lock()
        self.tickets, self.interrupted, self.outbid = [], [], False

    def finish_request(self, request, _address):
        machine, _, setting = request.makefile().readline().strip().partition(" ")
        with self.lock:
            loses, self.outbid = self.outbid, False
        if loses:
            self.interrupted.append(setting)
            self.fake.outbid(int(machine))
            return
        self.free.acquire()
        with self.lock:
            self.tickets.append(setting)
            request.sendall(b"%d\n" % len(self.tickets))


def faults(folder, seed):
    chance = random.Random(seed)
    with project_at_vast(folder, speed=20, load=0.5, lag=0.2) as project:
        fake, witness = project.fake, Witness(project.fake)
        fake.host_env = {BAD_HOST: {"IS_BROKEN": "yes"}}
        fake.enter_context(witness)
        threading.Thread(target=witness.serve_forever, daemon=True).start()
        fake.callback(witness.shutdown)
        (project.folder / "train.py").write_text(TRAIN)

        def write(rates):
            keys = f"matrix = {{ lr = {rates}, seed = [1, 2, 3, 4, 5, 6] }}\nreuse = true\n"
            keys += "spot = true\ncheckpoints = []\ncopy = '.'\nsetup = 'sleep 1; mkdir env'\n"
            command = "command = 'python3 train.py {} {}'".format(*witness.server_address)
            project.write(GROUP + keys + command, TOP)

        write(["1e-2", "1e-3", "1e-4", "1e-5"])
        for kill in range(KILLS):
            project.up()
            witness.outbid |= kill == KILLS // 3
            _await_steps(project, chance.randint(1, 4))
            if kill % 4:  # 22 of the 24, so that the run cannot end before the last kill.
                witness.free.release()
            _await_steps(project, chance.randint(0, 4))
            time.sleep(chance.uniform(0.0, 0.5))
            assert project.process.poll() is None, "the run has ended early"
            project.kill()
        during = len(witness.tickets)
        witness.free.release(100)
        project.up()
        codes = [project.process.wait(600)]
        holds = _judge(project, witness, 24)
        write(["1e-2", "3e-3", "1e-3", "3e-4", "1e-4", "1e-5"])
        code, said = project.run("up", "--failed", seconds=600)
        holds &= _judge(project, witness, 36)
        bad = [one for one in fake.rentals.values() if one.offer["machine_id"] == BAD_HOST]
        is_named = f"host {BAD_HOST} gets no" in project.said()
        print(
            f"{KILLS} kills, between which {during} tasks were done; exit codes {[*codes, code]}; "
            f"interrupted by a lost bid: {witness.interrupted}; {len(fake.rentals)} machines, "
            f"{len(bad)} of them on the bad host, which was {'' if is_named else 'not '}named"
        )
        print(said if code else "", end="")
        holds &= during >= KILLS // 2  # Otherwise the kills have hit little but the start.
        return holds and [*codes, code] == [0, 0] and len(witness.interrupted) == 1 and is_named


def _await_steps(project, count):
    """So many more events, or a pause: all tasks may be waiting for their tickets."""

    def steps():
        return len(re.findall(r"(?m)^\d\d:\d\d:\d\d ", project.said()))

    wanted, until = steps() + count, time.monotonic() + PAUSE_S
    while steps() < wanted and time.monotonic() < until:
        time.sleep(0.02)


def _judge(project, witness, size):
    rows = json.loads(project.run("results", "--json")[1])["rows"]
    own = {setting: ticket for ticket, setting in enumerate(witness.tickets, 1)}
    right = sum(row.get("ticket") == own.get(f"{row['lr']} {row['seed']}", 0) for row in rows)
    twice = [setting for setting, count in Counter(witness.tickets).items() if count > 1]
    left = [one.id for one in project.fake.existing()]
    print(
        f"{right} of {len(rows)} settings have their own result; done twice: {twice}; left: {left}"
    )
    return (right, len(rows), twice, left) == (size, size, [], [])


def share(folder, _seed):
    """With the service's own rate limits.  A machine counts from its order to its end."""
    with project_at_vast(folder) as project:
        keys = f"count = {TASKS}\nreuse = true\nsetup = 'sleep {SETUP_S}'\n"
        project.write(f"{GROUP}{keys}command = 'sleep {TASK_S}; echo {{}} >result.json'", TOP)
        code, said = project.run("up", seconds=1800)
        billed = sum(one.ended - one.began for one in project.fake.rentals.values())
        work = TASKS * TASK_S / billed
        print(said if code else "", end="")
        print(
            f"{TASKS} tasks of {TASK_S} s on {len(project.fake.rentals)} machines, billed for "
            f"{billed:.0f} s: {work:.1%} is work; the aim is {SHARE_MIN:.0%}"
        )
        return not code and work >= SHARE_MIN


def main():
    parts = {one.__name__: one for one in (faults, share)}
    parser = parser_of(".grid", __doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(parts))
    parser.add_argument("--seed", type=int, default=0, help="for the moments of the kills")
    options = parser.parse_args()
    if unknown := set(options.names) - set(parts):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    holds = []
    for name in options.names or parts:
        print(f"{name}:", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            holds.append(parts[name](Path(folder), options.seed))
    return int(not all(holds))


if __name__ == "__main__":
    sys.exit(main())

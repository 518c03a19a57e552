"""Counts the calls that healthy runs make to a plug-in, with this build and with a release.

The plug-ins are a cloud with only the four required methods, a cloud whose listing has the addresses,
and a scheduler.  Their machines are this one, and boot for a second.  Some calls are polls, so both
builds run at the same time, several times.  For each method, this build's median count may not exceed
the release's highest.
"""

import compileall
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import unpack
from tests.kits.waiting import DEADLINE_S
from tests.proofs.command_line import parser_of

RELEASE = "35af908c"
PLUG_INS = """
import itertools, time
from cluster_reconciler.executors.machines import CommandAddress, Machine, Traits

def count(method):
    with open(f"{__file__}.calls", "a") as file:
        file.write(f"{method}\\n")

class Cloud:
    settle_time = 0

    def __init__(self):
        self.machines, self.numbers = {}, itertools.count()

    def create(self, name, tags, shape):
        count("create")
        key = f"m{next(self.numbers)}"
        self.machines[key] = name, tags, time.monotonic() + 1
        return key

    def list(self, tags):
        count("list")
        return [self.describe(key, *about) for key, about in self.machines.copy().items()]

    def address(self, machine):
        count("address")
        about = self.machines.get(machine)
        return about and self.reach(about[2])

    def destroy(self, machine):
        count("destroy")
        self.machines.pop(machine, None)
        return True

    def describe(self, key, name, tags, booted):
        return Machine(key, name, tags)

    def reach(self, booted, **more):
        return CommandAddress((), **more) if time.monotonic() > booted else None

class ListingCloud(Cloud):
    traits = Traits(lists_addresses=True)

    def describe(self, key, name, tags, booted):
        return Machine(key, name, tags, address=self.reach(booted))

class Scheduler(Cloud):
    traits = Traits(lists_addresses=True, lists_ends=True, is_free=True)

    def describe(self, key, name, tags, booted):
        address = self.reach(booted, name=f"job {key}", is_relayed=True)
        return Machine(key, name, tags, address=address, is_queued=address is None)
"""
KINDS = "Cloud", "ListingCloud", "Scheduler"
_JOB = "restart = 'on-failure'\ncopy = 'code'\noutputs = ['result']\n"
# Machines that wait at the same moment share a listing by chance, so the tasks run one at a time.
_SWEEP = f"{_JOB}count = 4\nparallel = 1\ncommand = 'sleep 1; date >result'"
RUNS = {
    "4 tasks": _SWEEP,
    "4 tasks with `reuse`": f"{_SWEEP}\nreuse = true",
    "a job of 35 s beside a service": f"{_JOB}command = 'sleep 35; date >result'\n"
    "[groups.service]\nprovider = 'plug'\ncommand = 'exec sleep 900'",
}


def calls_of_run(kind, groups, build):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "code").mkdir()
        (folder / "code/file").write_text("code")
        (folder / "plug_ins.py").write_text(PLUG_INS)
        (folder / "cluster.toml").write_text(
            f"name = 'calls'\n[providers.plug]\nkind = 'plug_ins:{kind}'\n"
            f"state_dir = '{folder}/machines'\n[groups.job]\nprovider = 'plug'\n{groups}\n"
        )
        own = f"PYTHONPATH={build}", f"XDG_STATE_HOME={folder}/state"
        done = subprocess.run(
            ["env", *own, sys.executable, "-m", "cluster_reconciler", "up"], cwd=folder, text=True,
            stdin=subprocess.DEVNULL, capture_output=True, timeout=3 * DEADLINE_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return Counter((folder / "plug_ins.py.calls").read_text().split())


def compare(kind, run, builds, rounds):
    """Print a row for each method, and return whether none is called more often."""
    with ThreadPoolExecutor(len(builds)) as threads:
        measure = partial(calls_of_run, kind, RUNS[run])
        turns = [[*threads.map(measure, builds)] for _ in range(rounds)]
    is_met = True
    for method in sorted({method for turn in turns for calls in turn for method in calls}):
        now, old = (sorted(calls[method] for calls in one) for one in zip(*turns, strict=True))
        is_more = statistics.median(now) > max(old)
        is_met &= not is_more
        cells = kind, run, f"`{method}`", *(" ".join(map(str, one)) for one in (now, old))
        print(f"| {' | '.join(cells)} |{' MORE' * is_more}", flush=True)
    return is_met


def main():
    parser = parser_of(".provider_calls", __doc__)
    parser.add_argument("--against", default=RELEASE, metavar="COMMIT", help=f"({RELEASE})")
    parser.add_argument("--only", choices=KINDS)
    parser.add_argument("--rounds", type=int, default=3)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as top:
        builds = Path(top, "now"), Path(top, "old")
        if not unpack(asked.against, builds[1]):
            parser.error(f"the commit {asked.against} is missing; fetch the full history")
        shutil.copytree(HERE / ".src", builds[0], ignore=shutil.ignore_patterns("__pycache__"))
        compileall.compile_dir(top, quiet=1)
        print(f"| plug-in | run | method | this build | at {asked.against} |\n{'|---' * 5}|")
        kinds = [asked.only] if asked.only else KINDS
        are_met = [compare(kind, run, builds, asked.rounds) for kind in kinds for run in RUNS]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

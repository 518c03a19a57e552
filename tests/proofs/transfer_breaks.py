"""Cuts the link or kills the reconciler while a job's files travel to an SSH host and back.

Each job checks all that it was given, and returns a copy.  It must start once and on whole files,
and its folder in `outputs/` must be whole or absent after every break.
"""

import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.trees import described, random_tree
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

RATE, LARGE_BYTES = 4 * 10**6, 12 * 10**6
JOB = """set -e; echo started >>~/starts; diff -r code {0}/app/code; diff -r data {0}/data
mkdir out; cp -a code data out"""


class Trial:
    """One job, with as many breaks as it meets."""

    def __init__(self, folder, lab, chance):
        self.folder, self.host, self.chance, self.up = folder, lab.hosts[0], chance, None
        for tree in "app/code", "data":
            (random_tree(folder / tree, chance, 30) / "large").write_bytes(
                chance.randbytes(LARGE_BYTES)
            )
        job = {"copy": "app", "inputs.data": "data", "outputs": ["out"], "restart": "never"}
        write_project(folder, lab, {"job": job | {"command": JOB.format(folder)}})
        self.starts, self.fetched = self.host.home / "starts", folder / "outputs/job-0/out"
        self.starts.write_text("")

    def start(self):
        with (self.folder / "log").open("a") as log:
            words = [sys.executable, "-m", "cluster_reconciler", "up"]
            self.up = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log)

    def arrived(self):
        """The bytes in the host's cache and in the folders of fetches."""
        places = *self.host.home.glob(".local/state/*/*/cache"), self.folder / "outputs"
        said = subprocess.run(["du", "-sk", *places], capture_output=True, check=False).stdout
        return sum(int(line.split()[0]) for line in said.splitlines()) * 1024

    def run(self, breaks, most):
        self.start()
        while breaks.total() < most and self.await_progress():
            way = "fetch" if self.starts.read_text() else "upload"
            if self.chance.random() < 0.5:
                self.host.hang_up()
                breaks[f"cuts in {way}"] += 1
            else:
                self.up.kill()
                self.up.wait()
                breaks[f"kills in {way}"] += 1
                self.start()
            self.check_outputs()
        assert self.up.wait(300) == 0, (self.folder / "log").read_text()
        assert self.starts.read_text() == "started\n"
        assert self.fetched.exists()
        self.check_outputs()
        assert not list(self.folder.glob("outputs/.fetching*"))
        until(lambda: not self.host.processes(), "its processes end")
        assert not self.host.places()
        assert not list(self.host.home.glob(".local/state/*/*/cache"))

    def await_progress(self):
        """False: the fetch is complete, or the run has ended."""
        goal = self.arrived() + self.chance.randrange(10**6, 6 * 10**6)
        while self.up.poll() is None and not self.fetched.exists():
            if self.arrived() >= goal:
                return not self.fetched.exists()
            time.sleep(0.1)
        return False

    def check_outputs(self):
        for tree in ("app/code", "data") if self.fetched.exists() else ():
            assert described(self.fetched / Path(tree).name) == described(self.folder / tree)


def main():
    parser = parser_of(".transfer_breaks", __doc__)
    parser.add_argument("--breaks", type=int, default=50)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    chance, breaks, jobs = random.Random(options.seed), Counter(), 0
    with tempfile.TemporaryDirectory() as folder, Lab(Path(folder, "lab")) as lab:
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        SlowLine(lab, lab.host(), RATE)
        while breaks.total() < options.breaks:
            trial = Trial(Path(folder, f"project-{(jobs := jobs + 1)}"), lab, chance)
            try:
                trial.run(breaks, options.breaks)
            finally:
                if trial.up is not None:
                    trial.up.kill()
    told = ", ".join(f"{count} {what}" for what, count in sorted(breaks.items()))
    print(f"{jobs} jobs, {told}: each started once on whole files, and came back whole")


if __name__ == "__main__":
    main()

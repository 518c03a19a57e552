"""Measures the CPU time of `validate` and `up` for a project of 20 000 files, in turns with a
release, and fails if this build needs over 10 % more.  Run it on a quiet machine.

The files are in a Git repository, either as code in `copy` or as ignored data in `inputs`.  The job
runs on a real SSH host on loopback, with the shape file that `init` writes.  Each `up` follows an
edit of one line, so the host's cache already has the other files.

For `validate`, the time is that of the command and its children.  For `up`, it is that of the whole
machine, so that the reconciler and the host count too.  Each figure is the least of all rounds,
because other programs can only add time.
"""

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import unpack
from tests.kits.ssh.hosts import Lab, run
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of
from tests.proofs.release_costs import least_in_turns, python_with, report

RELEASE = "25b18bb3"
RATIO_MAX = 1.1


def seconds_of_children():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def seconds_of_machine():
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


class Project:
    """A project with its own user and host, for one build."""

    def __init__(self, home, lab, build, setting, files):
        self.home, self.folder, self.build = home, home / "project", build
        self.host, self.edits = lab.host(), 0
        for number in range(files):
            (folder := self.folder / f"data/{number // 200}").mkdir(parents=True, exist_ok=True)
            (folder / f"{number}.txt").write_text(f"{number}\n" * 20)
        (self.folder / ".gitignore").write_text("*.pyc\n" + "data/\n" * (setting == "inputs"))
        (self.folder / "train.py").touch()
        run("git", "init", self.folder)
        run("git", "-C", self.folder, "add", ".")
        (home / ".ssh").mkdir()
        (home / ".ssh/config").symlink_to(lab.config)
        inputs = "--inputs data" * (setting == "inputs")
        self.run(f"init --job --host h0 --outputs result {inputs} -- python3 train.py data")

    def run(self, line):
        env = {**os.environ, "HOME": str(self.home), "XDG_STATE_HOME": f"{self.home}/state"}
        words = [*python_with(self.build), "-m", "cluster_reconciler", *line.split()]
        done = subprocess.run(
            words, cwd=self.folder, env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def validate(self):
        began = seconds_of_children()
        self.run("validate")
        return [seconds_of_children() - began]

    def up(self):
        self.edits += 1
        (self.folder / "train.py").write_text(f"open('result', 'w').write('{self.edits}')\n")
        began = seconds_of_machine()
        self.run("up")
        until(lambda: not self.host.processes(), "the run has left the host", takes_s=60)
        seconds = seconds_of_machine() - began
        assert (self.folder / "outputs/worker-0/result").read_text() == str(self.edits)
        return [seconds]


def compare(builds, setting, options):
    """Print the rows for the files in `setting`, and yield whether each is within the limit."""
    with (
        tempfile.TemporaryDirectory() as top,
        Lab(Path(top, "lab0")) as our_lab,
        Lab(Path(top, "lab1")) as their_lab,
    ):
        projects = [
            Project(Path(top, build.name), lab, build, setting, options.files)
            for build, lab in zip(builds, (our_lab, their_lab), strict=True)
        ]
        for project in projects:
            project.up()
        for command, rounds in (Project.validate, 3 * options.rounds), (Project.up, options.rounds):
            [ours], [theirs] = least_in_turns(rounds, [partial(command, one) for one in projects])
            yield report(f"`{command.__name__}`, in `{setting}`", ours, theirs, "s", RATIO_MAX)


def main():
    parser = parser_of(".many_files", __doc__)
    parser.add_argument("--against", default=RELEASE, metavar="COMMIT", help=f"({RELEASE})")
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=5, help="`validate` gets 3 times as many (5)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as top:
        builds = Path(top, "now"), Path(top, "old")
        if not unpack(options.against, builds[1]):
            parser.error(f"the commit {options.against} is missing; fetch the full history")
        shutil.copytree(HERE / ".src", builds[0], ignore=shutil.ignore_patterns("__pycache__"))
        print(f"| {options.files} files | this build | at {options.against} | ratio | at most |")
        print("|---|---|---|---|---|", flush=True)
        are_met = [
            met for setting in ("copy", "inputs") for met in compare(builds, setting, options)
        ]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

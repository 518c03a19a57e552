"""Measures what the safe defaults of jobs cost, beside 0.11.0, which lacks them, and fails if this
build needs over 10 % more CPU time.

    python -m tests.proofs.default_costs [tasks] [stale]

tasks  `up` of 1 000 trivial local tasks, eight at a time.  They run without files, in a copy
       without `outputs`, and in a copy in which each writes its one output.
stale  `plan --stale` of a current result, in a Git project with 100 000 data files and 20 modules.
       The job has the project as its `copy`, or as its `workdir`.  Each build has run the job,
       and both read the same files.

A figure is the user and system time of all the command's processes.  The speed of a shared machine
drifts by more than the limit, so both builds run at the same time.  The table shows the round with
the median ratio.
"""

import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from operator import call
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import unpack
from tests.proofs.command_line import parser_of
from tests.proofs.local_costs import PR_SET_CHILD_SUBREAPER, collect_all
from tests.proofs.many_files import seconds_of_children
from tests.proofs.release_costs import python_with, report

RELEASE = "eccc0e8e"
RATIO_MAX = 1.1
FILES_IN_FOLDER, MODULES = 200, 20
TASKS = {
    "without files": 'command = "true"',
    "with `copy`": 'command = "true"\ncopy = "code"',
    "with `copy` and an output": 'command = "echo >model"\ncopy = "code"\noutputs = ["model"]',
}


def cpu_seconds(build, line, project, expected):
    """Run a command in the project, and return the CPU time of its processes."""
    words = [*python_with(build), "-m", "cluster_reconciler", *line.split()]
    env = os.environ | {"XDG_STATE_HOME": f"{project}-state"}
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    began = seconds_of_children()
    done = subprocess.run(words, cwd=project, env=env, capture_output=True, text=True, check=False)
    assert collect_all(60), "a process is left"
    said = done.stdout + done.stderr
    assert done.returncode == 0 and expected in said, said[-2000:]
    return seconds_of_children() - began


def write_job(project, keys):
    project.mkdir()
    (project / "cluster.toml").write_text(f'[groups.job]\nrestart = "on-failure"\n{keys}\n')


def run_tasks(build, keys, count):
    with tempfile.TemporaryDirectory(prefix="default-costs-") as top:
        write_job(project := Path(top, "project"), f"count = {count}\nparallel = 8\n{keys}")
        (project / "code").mkdir()
        (project / "code/train.py").touch()
        return cpu_seconds(build, "up", project, f"{count} of {count} jobs succeeded")


def write_large_project(project, files):
    project.mkdir()
    for number in range(MODULES):
        text = f"import m{number + 1}" if number + 1 < MODULES else "open('model', 'w')"
        (project / f"m{number}.py").write_text(text)
    for number in range(files - MODULES - 1):
        (folder := project / f"data/{number // FILES_IN_FOLDER}").mkdir(parents=True, exist_ok=True)
        (folder / f"{number}.txt").write_text(f"{number}\n")
    subprocess.run("git init -q && git add .", shell=True, cwd=project, check=True)


def rows(builds, top, options):
    """Measure and print the rows, and yield whether each is within the limit."""

    def compare(name, sides):
        # A fork server would remain, and count as a process that a command has left.
        with ProcessPoolExecutor(len(sides), get_context("fork")) as pool:
            rounds = [[*pool.map(call, sides)] for _ in range(options.rounds)]
        ours, theirs = sorted(rounds, key=lambda pair: pair[0] / pair[1])[len(rounds) // 2]
        return report(name, ours, theirs, "s", RATIO_MAX)

    for name, keys in TASKS.items() if "tasks" in options.parts else ():
        sides = [partial(run_tasks, build, keys, options.tasks) for build in builds]
        yield compare(f"{options.tasks} tasks {name}", sides)
    if "stale" not in options.parts:
        return
    write_large_project(top / "large", options.files)
    for key in "copy", "workdir":
        sides = []
        for build in builds:
            keys = f'{key} = "../large"\ncommand = "python3 m0.py"\noutputs = ["model"]'
            write_job(project := top / f"{build.name}-{key}", keys)
            cpu_seconds(build, "up", project, "1 of 1 job succeeded")
            sides.append(partial(cpu_seconds, build, "plan --stale", project, "would run 0 of 1"))
        yield compare(f"`plan --stale`, {options.files} files in `{key}`", sides)


def main():
    parser = parser_of(".default_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="tasks, stale")
    parser.add_argument("--tasks", type=int, default=1000)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5, help="runs of each build (5)")
    options = parser.parse_args()
    options.parts = options.parts or ["tasks", "stale"]
    if {*options.parts} - {"tasks", "stale"} or min(options.tasks, options.rounds) < 2:
        parser.error("the parts are tasks and stale, and --tasks and --rounds must be at least 2")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # The first round compiles each build.
    with tempfile.TemporaryDirectory(prefix="default-costs-") as name:
        now, release = Path(name, "now"), Path(name, "release")
        if not unpack(RELEASE, release):
            parser.error(f"the commit {RELEASE} is missing; fetch the full history")
        shutil.copytree(HERE / ".src", now, ignore=shutil.ignore_patterns("__pycache__"))
        print("| CPU time | this build | 0.11.0 | ratio | at most |\n|---|---|---|---|---|")
        return 0 if all([*rows((now, release), Path(name), options)]) else 1


if __name__ == "__main__":
    sys.exit(main())

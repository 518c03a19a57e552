"""Measures the CPU time of `results` and `plan --stale` in a project with 100 000 data files and
20 000 results, in turns with 0.10.0, and fails if this build needs over 10 % more.

The data is in folders of 200 files directly in the project, where a search for results meets each
folder.  No job names the data, so no hashing of it hides the cost of that search.  The results are
copies of one real task's outputs and records.  The release then repeats one task, so that the state
directory has a real run of all tasks.  Both builds read this project.

Each command is measured with that state directory, and then with an empty one, as in a clone.  A
figure is the user and system time of the whole command.  It is the least of all rounds, because
other programs can only add time.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import chdir
from functools import partial
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import released_commits, unpack
from tests.proofs.command_line import parser_of
from tests.proofs.many_files import seconds_of_children
from tests.proofs.release_costs import least_in_turns, python_with, report
from tests.proofs.results_costs import make_finished_sweep

RELEASE = "0.10.0"
RATIO_MAX = 1.1
FILES_IN_FOLDER = 200


def run(build, line, state):
    """Return what a command prints."""
    words = [*python_with(build), "-m", "cluster_reconciler", *line.split()]
    env = os.environ | {"XDG_STATE_HOME": str(state)}
    done = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-2000:]
    return done.stdout + done.stderr


def make_project(release, state, options):
    """Make the project in the current directory."""
    os.environ["XDG_STATE_HOME"] = f"{state}-of-the-first-task"
    make_finished_sweep(options.results)
    [copied_records] = Path("outputs/.results").glob("*.jsonl")
    run(release, "up --rerun trial-0", state)
    copied_records.unlink()  # The new start has repeated them.
    for number in range(options.files):
        (folder := Path(f"data-{number // FILES_IN_FOLDER}")).mkdir(exist_ok=True)
        (folder / f"{number}.txt").write_text(f"{number}\n")


def measure(build, line, state, results):
    """Return the CPU seconds of a command that must find all results up to date."""
    with tempfile.TemporaryDirectory() as empty:
        began = seconds_of_children()
        said = run(build, line, state or empty)
        seconds = seconds_of_children() - began
    has_all = said.count("succeeded") == results or f" {results} done" in said
    assert has_all and not re.search("(?<!--)stale|gone|not checked|warning", said), said[-2000:]
    return [seconds]


def compare(builds, state, options):
    """Print the rows of the table, and yield whether each is within the limit."""
    for case, folder in ("with", state), ("without", None):
        for line in "results", "plan --stale":
            sides = [partial(measure, build, line, folder, options.results) for build in builds]
            [ours], [theirs] = least_in_turns(options.rounds, sides)
            yield report(f"`{line}`, {case} the state directory", ours, theirs, "s", RATIO_MAX)


def main():
    parser = parser_of(".finder_costs", __doc__)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--results", type=int, default=20_000, help="a multiple of 5")
    parser.add_argument("--rounds", type=int, default=7, help="runs of each build (7)")
    options = parser.parse_args()
    if options.results < 5 or options.results % 5 or options.rounds < 2:
        parser.error("--results must be a positive multiple of 5, and --rounds at least 2")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # The first round compiles each build.
    with tempfile.TemporaryDirectory(prefix="finder-costs-") as top:
        now, release, project, state = (Path(top, name) for name in ("now", "old", "p", "state"))
        if not unpack(commit := released_commits()[RELEASE], release):
            parser.error(f"the commit {commit} is missing; fetch the full history")
        shutil.copytree(HERE / ".src", now, ignore=shutil.ignore_patterns("__pycache__"))
        project.mkdir()
        with chdir(project):
            make_project(release, state, options)
            size = f"{options.files} files, {options.results} results"
            print(f"| {size} | this build | {RELEASE} | ratio | at most |")
            print("|---|---|---|---|---|", flush=True)
            are_met = [*compare((now, release), state, options)]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

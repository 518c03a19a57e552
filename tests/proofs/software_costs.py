"""Measures what recording the software costs short local tasks with `requirements`, in turns with
the last release that recorded none, and fails if a figure misses its aim.  Run it on a quiet
machine.

A first run of each side builds the environment, and does not count.  All files go below TMPDIR,
which must be on a disk for the syncs to count.
"""

import ctypes
import os
import shutil
import signal
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from cluster_reconciler.actors.records.reader import read
from tests.kits.ssh.outage_kit import released_build
from tests.kits.wheels import UV, wheel
from tests.proofs.command_line import parser_of
from tests.proofs.folder_costs import in_turns, measured, report
from tests.proofs.local_costs import PARALLEL, PR_SET_CHILD_SUBREAPER, UP

RELEASE = "7d3884cf"
TIME_AIM, BYTES_AIM = 1.05, 100
SHAPE = """name = "tasks"
[groups.task]
count = {count}
parallel = {parallel}
restart = "never"
requirements = "requirements.txt"
command = "echo $VIRTUAL_ENV > seen"
outputs = ["seen"]
"""


def run_tasks(home, words, count):
    """Return the seconds of a run, the bytes of its records, and how many have their software."""
    outputs = home / "project/outputs"
    shutil.rmtree(outputs, ignore_errors=True)
    (home / "project/cluster.toml").write_text(SHAPE.format(count=count, parallel=PARALLEL))
    seconds, _ = measured(words, home / "project", home)
    assert sum("environments" in file.read_text() for file in outputs.glob("*/seen")) == count
    files = *outputs.glob(".results/*.jsonl"), *outputs.glob(".results/software/*")
    known = sum(bool(job.software) for job in read([str(outputs)]).jobs_of("tasks"))
    return seconds, sum(file.stat().st_size for file in files), known


def compare(folder, options):
    """Print the figures of both sides, and return whether they meet the aims."""
    build = released_build(RELEASE, folder / "build")
    assert build, f"the repository lacks {RELEASE}"
    sides = {"ours": UP, RELEASE: ("env", f"PYTHONPATH={build}", *UP)}
    packages = [f"package{number}" for number in range(options.packages)]
    for package in packages:
        wheel(folder / "index", package)
    for name, words in sides.items():
        (folder / name / "project").mkdir(parents=True)
        lines = "--no-index", f"--find-links {folder}/index", *packages
        (folder / name / "project/requirements.txt").write_text("\n".join(lines))
        run_tasks(folder / name, words, 1)
    times = defaultdict(list)
    sizes = {}
    for _, name in in_turns(sides, options.turns):
        seconds, sizes[name], known = run_tasks(folder / name, sides[name], options.tasks)
        assert known == (options.tasks if name == "ours" else 0)
        times[name].append(seconds)
    print(f"{options.tasks} tasks, {options.packages} packages, median of {options.turns} (range)")
    is_quick = report(times, {}, RELEASE, TIME_AIM)
    growth = (sizes["ours"] - sizes[RELEASE]) / options.tasks
    verdict = "met" if growth < BYTES_AIM else "MISSED"
    print(f"  the records grow by {growth:.0f} bytes a task, aim below {BYTES_AIM}: {verdict}")
    return is_quick and growth < BYTES_AIM


def main():
    parser = parser_of(".software_costs", __doc__)
    parser.add_argument("--tasks", type=int, default=300)
    parser.add_argument("--packages", type=int, default=100, help="in the environment")
    parser.add_argument("--turns", type=int, default=5, help="runs of each side")
    options = parser.parse_args()
    if min(options.tasks, options.packages, options.turns) <= 0:
        parser.error("--tasks, --packages and --turns must be above 0")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed program is compiled already.
    if UV:
        os.environ["PATH"] += os.pathsep + os.path.dirname(UV)
    with tempfile.TemporaryDirectory(prefix="software-costs-") as folder:
        return int(not compare(Path(folder), options))


if __name__ == "__main__":
    sys.exit(main())

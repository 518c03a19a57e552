"""Measures `results --all` and an idle `up --resume`, and fails if a figure misses its aim.

    python -m tests.proofs.results_costs [--starts N] [--tasks N]

One real task gives the pattern for all records.  Each record has five numbers, and its folder of
outputs with a label and a file.  The figures are of the whole command, with Python's start.
"""

import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from datetime import timedelta
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import with_file_listing
from cluster_reconciler.actors.results.records.format import encode_record
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.executors import origins
from tests.proofs.command_line import parser_of

SECONDS_MAX, MEGABYTES_MAX = 2, 200
RESUMED_TASKS, RESUME_SECONDS_MAX = 3000, 1
PROGRAM = (Path(sys.executable).with_name("cluster-reconciler"),)
SHAPE = """name = "sweep"
[groups.trial]
matrix = { lr = [1], seed = [1] }
copy = "code"
command = "cp numbers m.json"
restart = "never"
summary = "m.json"
"""


def make_project(starts, tasks):
    """Run one task in the current directory, and repeat its record for many earlier starts."""
    Path("code").mkdir()
    Path("code/numbers").write_text('{"loss": 1, "val_loss": 1, "accuracy": 1, "f1": 1, "auc": 1}')
    Path("cluster.toml").write_text(SHAPE)
    subprocess.run([*PROGRAM, "up"], check=True, capture_output=True)
    [start] = read_records(["outputs"]).starts
    [job], [group] = start.jobs.values(), start.record.groups
    label = origins.read("outputs/trial-0")
    rows = {f"trial-{n}": {"lr": f"{n // 5}e-4", "seed": str(n % 5)} for n in range(tasks)}
    groups = (replace(group, tasks=rows, rows=tuple(rows.values())),)
    for number in range(starts):
        at = start.record.began_at - timedelta(days=number + 1)
        run = replace(start.record, id=f"start-{number}", began_at=at, ended_at=at, groups=groups)
        lines = [replace(run, ended_at=None)]
        for index, (node, values) in enumerate(rows.items(), number * tasks):
            key = f"{index:012x}"
            began = at + timedelta(seconds=10 * (index % tasks))
            own = replace(job, id=key, start=run.id, node=node, values=values, began_at=began)
            numbers = dict.fromkeys(job.numbers, 1 / (1 + index * 7919 % 10007))
            lines.append(replace(own, outcome="started", numbers={}, outputs="", listed=()))
            os.makedirs(folder := f"outputs/earlier/{node}-{at:%Y%m%d-%H%M%S}")
            origins.write(folder, replace(label, ids=(key,)))
            Path(folder, "m.json").write_text(json.dumps(numbers))
            own = replace(own, numbers=numbers, outputs=node, fetch=key, fetched_at=at)
            lines.append(with_file_listing(own, folder))
        Path(f"outputs/.results/{run.id}.jsonl").write_bytes(
            b"".join(map(encode_record, [*lines, run]))
        )


def make_finished_sweep(tasks):
    """Make a project whose only start has finished all the tasks of its shape file."""
    make_project(1, tasks)
    os.remove(f"outputs/.results/{read_records(['outputs']).starts[-1].record.id}.jsonl")
    shutil.rmtree("outputs/trial-0")
    for folder in [*Path("outputs/earlier").iterdir()]:
        folder.rename(f"outputs/{folder.name.rsplit('-', 2)[0]}")
    grid = f"lr = {[f'{n}e-4' for n in range(tasks // 5)]}, seed = {[*range(5)]}"
    Path("cluster.toml").write_text(SHAPE.replace("lr = [1], seed = [1]", grid))


def measure(line, expected, times):
    """Return the CPU seconds and the peak megabytes of a command that must print `expected`."""
    words = *PROGRAM, *line.split()
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        said = process.stdout.read().decode()
        _, _, usage = os.wait4(process.pid, 0)
    assert said.count(expected) == times and not re.search("stale|gone|not checked", said), said[
        :1000
    ]
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6


def meets_aim(label, seconds_max, make, *command):
    """Call `make` in a new folder, measure the command there, and print the figures."""
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        make()
        seconds, megabytes = zip(*(measure(*command) for _ in range(3)), strict=True)
    median = statistics.median(seconds)
    is_met = median <= seconds_max and max(megabytes) <= MEGABYTES_MAX
    print(
        f"{label}: {median:.2f} s of CPU ({min(seconds):.2f} to {max(seconds):.2f}), "
        f"{max(megabytes):.0f} MB: {'met' if is_met else 'MISSED'}"
    )
    return is_met


def main():
    parser = parser_of(".results_costs", __doc__)
    parser.add_argument("--starts", type=int, default=30)
    parser.add_argument("--tasks", type=int, default=1000)
    options = parser.parse_args()
    rows = options.starts * options.tasks + 1
    project = partial(make_project, options.starts, options.tasks)
    table = "results --all --sort loss", "succeeded", rows
    sweep = partial(make_finished_sweep, RESUMED_TASKS)
    resume = "up --resume", "--resume runs 0 of", 1
    met = (
        meets_aim(f"{rows} records", SECONDS_MAX, project, *table),
        meets_aim(f"idle resume of {RESUMED_TASKS} tasks", RESUME_SECONDS_MAX, sweep, *resume),
    )
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())

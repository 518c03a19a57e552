"""Measures what a look at a large sweep costs its user, and how long it holds the driver.

    python -m tests.proofs.query_costs [--program PROGRAM] [--outputs]

`status` of a running sweep takes turns with `--version`, by the clock.  Two tasks run, some have
succeeded, and the others are queued.  Early in the sweep, 1 % have run.  Late in it, 95 % are kept
by `up --resume`, from copies of a real task's record.  With `--outputs`, each has a file.

Then a program asks a cluster of simulated tasks for its status.  The driver's time for that is its
thread's CPU time.  The longest pause is that of another thread, so it includes what the asker does
without giving up the interpreter's lock.

`--program` is the `cluster-reconciler` to measure.  Install it without `-e`, which slows imports.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import with_file_listing
from cluster_reconciler.actors.results.records.format import encode_record
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.executors import origins
from tests.proofs.command_line import parser_of

PROGRAM = Path(sys.executable).with_name("cluster-reconciler")
TO_VERSION_MAX = 2
HELD_MAX_S = 0.05
SHAPE = """[groups.job]
command = "{write}test $(($x * 100 + $y)) -lt {done} || sleep 600"
restart = "never"
parallel = 2
matrix = {{ x = {values}, y = {hundred} }}
"""
OUTPUTS = 'outputs = ["out"]\n'
ASKER = """
import json, sys, threading, time
from cluster_reconciler import Cluster, load_shape
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.executors.providers.memory import MemoryProvider

held, pauses, handle, is_over = [], [], Driver.handle, threading.Event()

def timed(driver, message, now):
    began = time.thread_time()
    outputs = handle(driver, message, now)
    if type(message).__name__ == "Asked":
        held.append(time.thread_time() - began)
    return outputs

def watch():
    while not is_over.is_set():
        began = time.monotonic()
        time.sleep(0.001)
        pauses.append(time.monotonic() - began)

Driver.handle = timed
shape = load_shape("cluster.toml").shape
cluster = Cluster.start(shape, providers=[MemoryProvider(shape.groups[0].provider)])
cluster.wait_converged(120)
held.clear()
threading.Thread(target=watch).start()
assert len(cluster.status().nodes) == shape.groups[0].count
is_over.set()
print(json.dumps([max(held), max(pauses)]))
cluster.close(drain=False)
"""


def write_sweep(folder, tasks, done, more=""):
    values, hundred = [*range(max(1, tasks // 100))], [*range(min(tasks, 100))]
    write = "echo 1 > out; " if OUTPUTS in more else ""
    shape = SHAPE.format(write=write, done=done, values=values, hundred=hundred)
    Path(folder, "project", "cluster.toml").write_text(shape + more)


def in_project(folder):
    """Make a project in the folder, and return a function that runs a command there."""
    Path(folder, "project").mkdir()
    env = os.environ | {"XDG_STATE_HOME": f"{folder}/state"}
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    run = partial(subprocess.run, cwd=f"{folder}/project", env=env, stdout=subprocess.PIPE)
    return lambda *words: run(words, check=True, text=True).stdout


def repeat_record(folder, done):
    """Make the record of the only task that has run into those of the sweep's first tasks."""
    [file] = Path(folder).rglob(".results/*.jsonl")
    home = file.parent.parent
    [start] = read_records([str(home)]).starts
    [job], [group] = start.jobs.values(), start.record.groups
    label = job.outputs and origins.read(f"{home}/{job.outputs}")
    rows = {f"job-{n}": {"x": str(n // 100), "y": str(n % 100)} for n in range(done)}
    lines = [job]
    for number, (node, values) in [*enumerate(rows.items())][1:]:
        own = replace(job, id=f"{number:012x}", node=node, values=values)
        if label:
            (home / node).mkdir()
            origins.write(f"{home}/{node}", replace(label, ids=(own.id,)))
            (home / node / "out").write_text("1\n")
            own = with_file_listing(replace(own, outputs=node, fetch=own.id), f"{home}/{node}")
        lines.append(own)
    groups = (replace(group, tasks=rows, rows=tuple(rows.values())),)
    file.write_bytes(b"".join(map(encode_record, [*lines, replace(start.record, groups=groups)])))


def seconds_of(run, *words):
    began = time.monotonic()
    run(*words)
    return time.monotonic() - began


@contextmanager
def running_sweep(program, tasks, done, more="", *, is_late):
    """Yield a function that runs a subcommand beside a sweep.  `program` is a list of words."""
    with tempfile.TemporaryDirectory() as folder:
        run = partial(in_project(folder), *program)
        if is_late:
            write_sweep(folder, 1, done, more)
            run("up", "--quiet")
            repeat_record(folder, done)
        write_sweep(folder, tasks, done, more)
        try:
            run("up", "-d", "--quiet", *["--resume"] * is_late)
            while f"{done} of {tasks} jobs succeeded, 2 running" not in (said := run("status")):
                time.sleep(2)
            assert not re.search("stale|not checked", said), said
            yield run
        finally:
            run("down", "--quiet")


def status_and_version(program, options, done, rounds, *, is_late):
    """Return how long `status` of a running sweep takes, and how long `--version` does."""
    more = OUTPUTS * options.outputs
    with running_sweep([program], options.tasks, done, more, is_late=is_late) as run:
        measures = (partial(seconds_of, run, word) for word in ("status", "--version"))
        return in_turns(rounds, *measures)


def hold_and_pause(program, tasks):
    """Return how long a query holds the driver, and the longest pause of any thread meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        python = Path(program).with_name("python")
        run = in_project(folder)
        write_sweep(folder, tasks, 0)
        return json.loads(run(python, "-c", ASKER))


def in_turns(rounds, *measures):
    """Return the median of each measure, after a first round that fills the caches."""
    taken = [[measure() for measure in measures] for _ in range(1 + rounds)]
    return [median(of_one) for of_one in zip(*taken[1:], strict=True)]


def report(name, seconds, base_name, base, ratio_max):
    """Print a comparison, and return whether it meets its aim."""
    is_met = seconds / base <= ratio_max
    print(
        f"{name}: {seconds * 1000:.0f} ms, {seconds / base:.2f} times {base_name} "
        f"({base * 1000:.0f} ms); at most {ratio_max}: {'met' if is_met else 'MISSED'}"
    )
    return is_met


def measure(program, options, rounds):
    """Print the figures of one program, and return whether they meet the aims."""
    is_quick = True
    for percent, is_late in (1, False), (95, True):
        done = options.tasks * percent // 100
        status, version = status_and_version(program, options, done, rounds, is_late=is_late)
        subject = f"status of {options.tasks} tasks with {done} done"
        is_quick &= report(subject, status, "--version", version, TO_VERSION_MAX)
    held, pause = hold_and_pause(program, 5 * options.tasks)
    print(
        f"a query of {5 * options.tasks} tasks: holds the driver {held * 1000:.0f} ms; "
        f"at most {HELD_MAX_S * 1000:.0f}: {'met' if held <= HELD_MAX_S else 'MISSED'}; "
        f"longest pause of another thread {pause * 1000:.0f} ms"
    )
    return is_quick and held <= HELD_MAX_S


def main():
    parser = parser_of(".query_costs", __doc__)
    parser.add_argument("--program", type=os.path.abspath, default=PROGRAM)
    parser.add_argument("--tasks", type=int, default=20_000, help="the query gets 5 times as many")
    parser.add_argument("--outputs", action="store_true", help="give each task a file to check")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    is_met = measure(options.program, options, options.rounds)
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())

"""Measures this build in turns with a release, and prints each cost as a ratio to the release's.

    python -m tests.proofs.release_costs [PART]... [--against COMMIT]

Both builds are copied into folders, so that their imports cost the same.  Each figure is the least
of several rounds, because other programs can only add time.  The parts are:

- `bench`: the figures of the proof `bench` for 10 000 simulated nodes, with a new process
  in each round.  Converging is CPU time.  Planning is too short for that clock, and is wall time.
- `status`: the CPU time of the command and of the reconciler, for the late sweep of `query_costs`.
  Each build has a sweep of its own, and both run at once.
- `commands`: the CPU time of `--version`, `validate`, `run -- true`, and `status` of an ended job.
- `rows`: the figure of `replaced_rows`, which compares this build with itself.
"""

import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.kits.documents import HERE
from tests.kits.releases import unpack
from tests.proofs import replaced_rows
from tests.proofs.command_line import parser_of
from tests.proofs.query_costs import running_sweep

RELEASE = "70417f11"
PARTS = ("bench", "status", "commands", "rows")
NODES = 10_000
TASKS = 20_000
TO_RELEASE_MAX = 1.05
GROWTH_MAX = 1.3
OWN_ENV = "inherit_env = false\n"
"""Saves the notice that the tasks do not get PYTHONPATH."""
BENCH = f"""
try:  # Releases up to 0.12.0 ship a benchmark that fits their own code.
    from cluster_reconciler.actors.interfaces.bench import cycles, loop, replies, stopwatch
except ImportError:
    try:  # Releases up to 0.11.0 have it in another place.
        from cluster_reconciler.actors.bench import cycles, loop, replies, stopwatch
    except ImportError:
        from tests.kits import stopwatch
        from tests.kits.driver import loop, replies
        from tests.proofs.bench import cycles
cycle_cost, converge, shape_of = cycles.cycle_cost, loop.converge, replies.shape_of
gc_disabled = getattr(stopwatch, "gc_disabled", None) or stopwatch.quiet  # `quiet` up to 0.8.0

with gc_disabled():
    ready, work = converge(shape_of({NODES}, in_flight={NODES}), one_at_a_time=True)
print([cycle_cost(ready, turns=31, planned=27)["plan"], work.driver_seconds])
"""


def python_with(build):
    return ["env", f"PYTHONPATH={build}", sys.executable]


def least_in_turns(rounds, measures):
    """Return the least of each figure of each measure.  The measures also take turns at going
    first.
    """
    taken = {measure: [] for measure in measures}
    for number in range(rounds):
        for measure in reversed(measures) if number % 2 else measures:
            taken[measure].append(measure())
    return [[*map(min, zip(*figures, strict=True))] for figures in taken.values()]


def bench(build):
    """Return the microseconds of planning after an event, and the seconds of converging."""
    return json.loads(subprocess.check_output([*python_with(build), "-c", BENCH], cwd=HERE))


def cpu_seconds(pid):
    """Return the CPU time of a running process and of our ended children together."""
    clock = ~pid << 3 | 2  # Linux's id for the clock of another process, which Python cannot ask.
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.clock_gettime(clock) + children.ru_utime + children.ru_stime


def status_milliseconds(run, reconciler):
    began = cpu_seconds(reconciler)
    run("status")
    return [(cpu_seconds(reconciler) - began) * 1000]


def status_costs(builds, rounds):
    with ExitStack() as sweeps:

        def begin_sweep(build):
            program = [*python_with(build), "-m", "cluster_reconciler"]
            sweep = running_sweep(program, TASKS, TASKS * 95 // 100, OWN_ENV, is_late=True)
            run = sweeps.enter_context(sweep)
            reconciler = json.loads(run("status", "--json"))["run"]["pid"]
            return partial(status_milliseconds, run, reconciler)

        with ThreadPoolExecutor() as pool:
            measures = [*pool.map(begin_sweep, builds)]
        return least_in_turns(rounds, measures)


def command_milliseconds(build, line):
    """Return the CPU time of a command in a project of one job, which belongs to this build."""
    project = build.with_suffix(".project")
    project.mkdir(exist_ok=True)
    (project / "cluster.toml").write_text('[groups.w]\ncommand = "true"\nrestart = "never"\n')
    command = [*python_with(build), "-m", "cluster_reconciler", *line.split()]
    env = os.environ | {"XDG_STATE_HOME": str(build.with_suffix(".state"))}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=project, env=env, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return [(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000]


def report(name, cost, base, unit, ratio_max=TO_RELEASE_MAX):
    """Print a row of the table, and return whether its ratio is within the limit."""
    is_met = cost / base <= ratio_max
    figures = f"{cost:.2f} {unit} | {base:.2f} {unit} | {cost / base:.2f}"
    print(f"| {name} | {figures} | {ratio_max}, {'met' if is_met else 'MISSED'} |", flush=True)
    return is_met


def rows_of_table(builds, parts, rounds):
    """Measure and print the rows, and yield whether each is within its limit."""
    if "bench" in parts:
        ours, theirs = least_in_turns(rounds, [partial(bench, build) for build in builds])
        yield report("planning after an event", ours[0], theirs[0], "µs")
        yield report(f"converging {NODES} nodes", ours[1], theirs[1], "s")
    if "status" in parts:
        [ours], [theirs] = status_costs(builds, 3 * rounds)
        yield report(f"`status` of {TASKS} tasks", ours, theirs, "ms")
    if "commands" in parts:
        for build in builds:
            command_milliseconds(build, "up")
        for line in "--version", "validate", "status", "run -- true":
            measures = [partial(command_milliseconds, build, line) for build in builds]
            [ours], [theirs] = least_in_turns(3 * rounds, measures)
            yield report(f"`{line}`", ours, theirs, "ms")
    if "rows" in parts:
        few, many = replaced_rows.costs(is_simulated=False)
        name = f"a task after {replaced_rows.MANY} replaced rows : after {replaced_rows.FEW}"
        yield report(name, many * 1000, few * 1000, "ms", GROWTH_MAX)


def main():
    parser = parser_of(".release_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--against", default=RELEASE, metavar="COMMIT", help=f"({RELEASE})")
    parser.add_argument("--rounds", type=int, default=5, help="commands get 3 times as many (5)")
    asked = parser.parse_args()
    if unknown := set(asked.parts) - set(PARTS):
        parser.error(f"no such part: {min(unknown)}; there are {', '.join(PARTS)}")
    if asked.rounds < 1:
        parser.error("--rounds must be 1 or more")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the sweeps are taken down.
    with tempfile.TemporaryDirectory() as top:
        builds = Path(top, "now"), Path(top, "old")
        if not unpack(asked.against, builds[1]):
            parser.error(f"the commit {asked.against} is missing; fetch the full history")
        shutil.copytree(HERE / ".src", builds[0], ignore=shutil.ignore_patterns("__pycache__"))
        print(f"| cost | this build | at {asked.against}, or after few rows | ratio | at most |")
        print("|---|---|---|---|---|", flush=True)
        are_met = [*rows_of_table(builds, asked.parts or PARTS, asked.rounds)]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())

"""Measures the CPU time of commands on a run of one job, which is mostly that of their imports.

    python -m tests.proofs.command_costs [--release PROGRAM] [--program PROGRAM] [--rounds N]

`status` and `results` of the ended run take turns with `--version`.  With `--release`, which is an
installed `cluster-reconciler` of commit 9567853, `up -d` takes turns with that one's.  Its time is
that of the command and of the reconciler until the job runs.  Install both without `-e`.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from tests.proofs.command_line import parser_of
from tests.proofs.scalars_costs import PROGRAM, cpu_seconds

TO_VERSION_MAX = 1.5
TO_RELEASE_MAX = 0.6
SHAPE = '[groups.job]\ncommand = "{command}"\nrestart = "never"\n'


@contextmanager
def project(program, command):
    """Yield a function that runs a subcommand in a new project, and returns its output."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "project").mkdir()
        Path(folder, "project", "cluster.toml").write_text(SHAPE.format(command=command))
        env = os.environ | {"XDG_STATE_HOME": f"{folder}/state"}
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        run = partial(subprocess.run, cwd=f"{folder}/project", env=env, capture_output=True)
        yield lambda *words: run([program, *words], check=True).stdout


def seconds_of(run, *words):
    """Return the CPU time of a subcommand, without that of a reconciler which it leaves behind."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(*words)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def detached_start(program):
    """Return the CPU time of `up -d` and of its reconciler."""
    with project(program, "sleep 600") as run:
        try:
            of_command = seconds_of(run, "up", "-d")
            return of_command + cpu_seconds(json.loads(run("status", "--json"))["run"]["pid"])
        finally:
            run("down")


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


def main():
    parser = parser_of(".command_costs", __doc__)
    parser.add_argument("--release", type=os.path.abspath, metavar="PROGRAM")
    parser.add_argument("--program", type=os.path.abspath, default=PROGRAM)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    with project(options.program, "true") as run:
        run("up")
        assert b"succeeded" in run("status") and b"succeeded" in run("results")
        measures = (partial(seconds_of, run, word) for word in ("--version", "status", "results"))
        version, status, results = in_turns(options.rounds, *measures)
    met = [
        report("status", status, "--version", version, TO_VERSION_MAX),
        report("results", results, "--version", version, TO_VERSION_MAX),
    ]
    if options.release:
        starts = (partial(detached_start, each) for each in (options.program, options.release))
        ours, released = in_turns(options.rounds, *starts)
        met.append(report("up -d", ours, "the release's", released, TO_RELEASE_MAX))
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())

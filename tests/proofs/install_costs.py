"""Measures what `install` adds to a task on a warm host, and fails if a figure misses its aim.  Run
it on a quiet machine that reaches a package index.

    python -m tests.proofs.install_costs

The package is pure Python, with one dependency.  Each turn takes new copies of it, and runs the
node's whole builder on one, and `uv pip install --no-deps -e .` on another.  The first turn warms
the host and does not count.  The disk is what the builder adds on the host, with uv's cache.
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from tests.kits.layer_host import LayerHost
from tests.kits.wheels import UV
from tests.proofs.command_line import parser_of

TIME_AIM, DISK_AIM_KB = 1.3, 1000
BACKENDS = {"setuptools": "setuptools.build_meta", "hatchling": "hatchling.build"}
PROJECT = """[build-system]
requires = ["{}"]
build-backend = "{}"
[project]
name = "lab"
version = "1"
dependencies = ["six"]
scripts.lab = "lab:main"
"""


def timed(words, task):
    """Run a command in the task's copy, and return its wall and CPU seconds."""
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    began = time.monotonic()
    subprocess.run(words, cwd=task.copy, env=task.env, capture_output=True, check=True)
    return time.monotonic() - began, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu


def kilobytes(folder):
    return int(subprocess.check_output(["du", "-sk", folder]).split()[0])


def one_turn(host):
    task = host.task()
    before = kilobytes(host.folder)
    ours = timed(task.words, task)
    disk = kilobytes(host.folder) - before
    theirs = timed([UV, "pip", "install", "--no-deps", "-e", "."], host.task())
    return *ours, *theirs, disk


def meets_the_aims(folder, backend, turns):
    host = LayerHost(folder, {**os.environ, "UV_CACHE_DIR": f"{folder}/cache"})
    host.env["VIRTUAL_ENV"] = f"{folder}/image"
    project = PROJECT.format(backend, BACKENDS[backend])
    host.write({"pyproject.toml": project, "src/lab/__init__.py": "def main(): pass"})
    one_turn(host)
    figures = zip(*(one_turn(host) for _ in range(turns)), strict=True)
    wall, cpu, uv_wall, uv_cpu, disk = map(median, figures)
    print(f"{backend}: wall {wall:.2f} s : {uv_wall:.2f} s = {wall / uv_wall:.2f} (aim {TIME_AIM})")
    print(f"{backend}: CPU {cpu:.2f} s : {uv_cpu:.2f} s = {cpu / uv_cpu:.2f}")
    print(f"{backend}: {disk:.0f} kB for each further task (aim {DISK_AIM_KB})")
    return wall / uv_wall <= TIME_AIM and disk < DISK_AIM_KB


def main():
    parser = parser_of(".install_costs", __doc__)
    parser.add_argument("--turns", type=int, default=9)
    turns = parser.parse_args().turns
    with tempfile.TemporaryDirectory() as top:
        verdicts = [meets_the_aims(Path(top, backend), backend, turns) for backend in BACKENDS]
    sys.exit(not all(verdicts))


if __name__ == "__main__":
    main()

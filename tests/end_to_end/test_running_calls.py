"""Calls outlast a killed script that has tried their function, and so has filled its records."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.call_habits import TIMED
from tests.kits.releases import released_build
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process

SCRIPT = """
import os, pathlib, model
from cluster_reconciler import ClusterExecutor

model.step(0)
with ClusterExecutor("tune", parallel=2, resume=True) as pool:
    calls = [pool.submit(model.train, n, os.getcwd()) for n in range(4)]
    calls[0].result()
    pathlib.Path("submitted").touch()
    print(*(call.result() for call in calls))
"""
TRAIN = """
import os, time
def train(n, here):
    with open(f"{here}/begun", "a") as file:
        print(n, file=file)
    while n and not os.path.exists(f"{here}/gate"):
        time.sleep(0.05)
    return step(n)
"""


def begun():
    return sorted(map(int, Path("begun").read_text().split()))


@contextmanager
def script(**env):
    """Start the script, and wait until it has submitted all calls and has the first result."""
    submitted = Path("submitted")
    submitted.unlink(missing_ok=True)
    with (
        Path("said").open("w") as said,
        subprocess.Popen(
            [sys.executable, "tune.py"],
            env=os.environ | env,
            stdout=subprocess.PIPE,
            stderr=said,
            text=True,
        ) as process,
    ):
        try:
            until(submitted.exists, Path("said").read_text)
            yield process
        finally:
            process.kill()


def write_sweep(step):
    Path("tune.py").write_text(SCRIPT)
    Path("model.py").write_text(TRAIN + step)


def kill_a_sweep(step):
    """Leave a run with a finished call, two running calls and a waiting one."""
    write_sweep(step)
    with script():
        until(lambda: begun() == [0, 1, 2], begun)


def finish_sweep(**env):
    with script(**env) as process:
        Path("gate").touch()
        output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0, Path("said").read_text()
    return output.split()


def test_running_calls_go_on_although_a_decorator_has_recorded_other_durations(user):
    Path("timing.py").write_text(TIMED)
    kill_a_sweep("from timing import timed\n@timed\ndef step(n): return 2 * n")

    values = finish_sweep()

    assert values == ["0", "2", "4", "6"]
    assert begun() == [0, 1, 2, 3]
    assert "cancelling" not in Path("said").read_text()


def test_after_a_kill_calls_get_the_new_scripts_variable_and_those_with_the_old_one_repeat(user):
    write_sweep("def step(n): return os.getenv('RATE')")
    with script(RATE="old"):
        until(lambda: begun() == [0, 1, 2], begun)
    Path("gate").touch()

    values = finish_sweep(RATE="new")

    assert values == ["new"] * 4
    assert "$RATE has changed" in Path("said").read_text()
    assert "has not got" not in Path("said").read_text()


def test_finished_calls_of_0_6_0_are_kept_although_a_history_has_left_their_key(user):
    write_sweep("SEEN = []\ndef step(n):\n SEEN.append(n)\n return 2 * n")
    finish_sweep(PYTHONPATH=str(released_build("7d3884cf")))

    values = finish_sweep()

    assert values == ["0", "2", "4", "6"]
    assert begun() == [0, 1, 2, 3]

"""A sweep that makes nothing says so, and stops if its keys ask for that."""

import subprocess
import sys

import pytest

from tests.kits.control.fixtures import user

__all__ = ["user"]

pytestmark = pytest.mark.process

SWEEP = '[groups.t]\ncount = 2\nrestart = "never"\noutputs = ["model.pt", "crash*"]\n'
CALLS = """
from cluster_reconciler import ClusterExecutor

keys = dict(parallel=1, outputs=["model.pt"], require_outputs=True, max_failures=1)
with ClusterExecutor(**keys) as pool:
    for number in range(2):
        print(pool.submit(abs, number).exception())
"""


def write(user, command, keys=""):
    (user.folder / "cluster.toml").write_text(f"{SWEEP}command = '{command}'\n{keys}")


def test_the_count_of_successes_says_that_outputs_are_missing(user):
    write(user, "[ $CLUSTER_RECONCILER_NODE = t-0 ] || touch model.pt", "require_outputs = false")

    for command in "up", "status":
        assert "2 of 2 jobs succeeded (1 with missing outputs)" in user(command)


def test_one_member_of_a_gang_may_write_its_outputs(user):
    write(user, "[ $CLUSTER_RECONCILER_NODE = t-0 ] || touch model.pt", "together = true")

    assert "2 of 2 jobs succeeded\n" in user("up")


def test_a_repeated_cause_names_max_failures_once(user):
    write(user, "pyton")

    assert user("up", code=5).count("`max_failures`") == 1


def test_resume_runs_the_task_without_its_output_and_the_skipped_one(user):
    keys = "parallel = 1\nrequire_outputs = true\nmax_failures = 1"
    write(user, "touch model.pkl", keys)
    assert "0 of 2 jobs succeeded, 1 failed, 1 skipped" in user("up", code=5)

    write(user, "touch model.pt", keys)

    assert "2 of 2 jobs succeeded\n" in user("up --resume")


def test_calls_obey_both_keys(user):
    (user.folder / "calls.py").write_text(CALLS)

    said = subprocess.check_output([sys.executable, "calls.py"], cwd=user.folder, text=True)

    first, second = said.splitlines()
    assert "without making model.pt" in first
    assert "max_failures = 1" in second

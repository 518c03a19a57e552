"""The laws of results hold for a few of a user's days, and planted faults break them."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.proofs.days.failures import HELD_BACK, NOT_FAILED, OVERRUN, SPOILED
from tests.proofs.days.oracle import HIDDEN, LOST, NOT_FRESH, REPEATED
from tests.proofs.days.planted import FAULTS, planted
from tests.proofs.days.project import KEYS
from tests.proofs.days.sources import DISAGREE

pytestmark = pytest.mark.process

BAD_DAY = (
    "edit_limit 2; regrid a b c; start '' up; work prepare 0; work a overwrite; work a empty;"
    "work b 1; start --resume up; finish; edit_sample c; regrid a b c d; start --stale up; finish"
)


def days(*words):
    """Run the model in a process of its own, because it forks, and kills all its children."""
    command = [sys.executable, "-m", "tests.proofs.days", *map(str, words)]
    top = Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=top, stdout=subprocess.PIPE, text=True) as model:
        try:
            return model.communicate()[0]
        finally:
            model.terminate()  # After a timeout, this lets it end its jobs.


@pytest.mark.parametrize("seed", [1, 2, 3, 7, 10])
def test_random_days_break_no_law(seed):
    said = days(seed)

    assert said.endswith("failed: none\n"), said


def test_a_foreground_run_of_a_killed_background_run_gets_advice_that_works():
    said = days(0, "--habit", "run", "--do", "start '' 'run -d'; kill; start '' run; finish")

    assert said.endswith("failed: none\n"), said


def test_a_sheet_whose_tasks_spoil_their_files_and_fail_ends_with_fresh_results():
    said = days(0, "--do", BAD_DAY, "--keys", *KEYS)

    assert said.endswith("failed: none\n"), said


@pytest.mark.proof
@pytest.mark.parametrize(
    ("fault", "law"),
    [("spoiled", SPOILED), ("empty", NOT_FAILED), ("no-limit", OVERRUN), ("low-limit", HELD_BACK)],
)
def test_a_planted_fault_breaks_its_law_of_failures(fault, law):
    said = days(0, "--do", BAD_DAY, "--plant", fault, "--keys", *KEYS)

    assert f"FAILED: {law}" in said, said


@pytest.mark.parametrize("fault", FAULTS)
def test_the_target_of_a_planted_fault_exists(fault):
    with planted(fault) as replacement:
        assert callable(replacement)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("fault", "steps", "law"),
    [
        ("copies", "copy; start --stale up", REPEATED),
        ("steps", "edit code prepare; check_results", HIDDEN),
        ("overwrite", "start '' up; finish", LOST),
        ("commands", "edit command best; start --stale up; finish", NOT_FRESH),
        ("dashboard", "edit code best; check_results", DISAGREE),
    ],
)
def test_a_planted_fault_breaks_its_law(fault, steps, law):
    script = f"start '' up; finish; {steps}"

    with_fault = days(0, "--do", script, "--plant", fault)
    without = days(0, "--do", script)

    assert f"FAILED: {law}" in with_fault, with_fault
    assert without.endswith("failed: none\n"), without

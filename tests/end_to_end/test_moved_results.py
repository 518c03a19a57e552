"""All subcommands find the same results, whatever the user does to the outputs folders.

The steps and the laws are in tests/kits/moved_results.py.  Every step checks all laws.
"""

import pytest

from tests.kits.moved_results import PROJECTS, follow, wander
from tests.kits.seeds import SEED

ONE = "code outputs outputs"
TWO = "code models reports"
SCRIPTS = {
    "outputs_to is added in a clone": f"{ONE}; up --resume; lose_state; outputs_to ab models;"
    "up --resume",
    "one of two folders is renamed": f"{TWO}; up --resume; move models outputs; edit; accept",
    "the former folder is copied as code": ". outputs outputs; up --resume; outputs_to ab models;"
    "edit; accept; up --stale",
    "a live run's folder is renamed": f"{ONE}; up --resume -d; rename outputs spare",
    "a live run's folder is restored": f"{ONE}; up --resume -d; copy -r outputs ../backup;"
    "copy -r ../backup outputs",
    "one of two folders is deleted": f"{TWO}; up --resume; delete reports; up --resume",
    "an older backup is restored": f"{ONE}; up --resume; copy -a outputs ../backup; edit;"
    "up --stale; copy -a ../backup outputs",
    "only a backup is left": f"{ONE}; up --resume; copy -a outputs spare; delete outputs;"
    "lose_state; up --resume",
}


@pytest.mark.smoke
@pytest.mark.parametrize("number", range(len(PROJECTS)))
def test_all_subcommands_agree_after_each_random_step(number, tmp_path):
    wander(SEED * len(PROJECTS) + number, 16, tmp_path)


@pytest.mark.process
@pytest.mark.parametrize("case", SCRIPTS)
def test_all_subcommands_agree_after_a_common_change(case, tmp_path):
    follow(SCRIPTS[case], tmp_path)

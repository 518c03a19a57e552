"""Ordinary mistakes with files are named where the user reads the results."""

import re

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.file_trees import write

pytestmark = pytest.mark.process

SHARED = "model.pt may come from another task"
SWEEP = '[groups.t]\nworkdir = "."\nmatrix.lr = [1, 2]\noutputs = ["*.pt"]\n'


def test_overlapping_trials_in_a_workdir_get_a_note_although_their_files_differ(user):
    awaited = "[ $lr = 1 -a -e begun2 -o -e outputs/t-0/model.pt ]"
    command = f"touch begun$lr; until {awaited}; do sleep 0.05; done; echo $lr > model.pt"
    write(user.folder, {"cluster.toml": f'{SWEEP}command = "{command}"'})

    assert f"t-0, t-1: {SHARED}" in user("up")
    assert user("results --csv").count(SHARED) == user("results --all --csv").count(SHARED) == 2


def test_trials_that_take_turns_in_a_workdir_get_no_note_for_identical_files(user):
    write(user.folder, {"cluster.toml": SWEEP + 'parallel = 1\ncommand = "echo 1 > model.pt"'})

    assert SHARED not in user("up") + user("results --csv")


def test_a_trial_that_skips_its_work_because_an_earlier_trials_file_exists_fails(user):
    command = 'command = "[ -e model.pt ] || echo $lr > model.pt"'
    write(user.folder, {"cluster.toml": SWEEP.replace("*.pt", "model.pt") + command})

    said = user("up", code=JOBS_FAILED)

    assert re.search(r"t-0 +succeeded", said) and re.search(
        r"t-1 failed.* without writing to model\.pt", said
    )


def test_a_failure_on_an_ignored_file_gives_the_line_with_which_the_job_succeeds(user):
    job = '[groups.t]\ncopy = "app"\nrestart = "never"\ncommand = "sh train.sh"\n'
    files = {".gitignore": "data", "data/a": "", "data/b": "", "train.sh": "cat data/a data/b"}
    write(user.folder / "app", files)
    write(user.folder, {"cluster.toml": job})
    line = 'inputs = { "data" = "app/data" }'

    output = user("up", JOBS_FAILED)

    assert "lacks 2 of the 2 files" in output and line in output
    write(user.folder, {"cluster.toml": job + line})
    user("up")


def test_run_names_the_option_that_sends_an_ignored_file(user):
    write(user.folder / "app", {".gitignore": "data", "data": ""})

    assert "add --inputs data=app/data" in user("run --copy app -- echo data")
    assert "lacks" not in user("run --copy app --inputs data=app/data -- cat data")

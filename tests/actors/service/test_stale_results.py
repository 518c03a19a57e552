"""A run says which of its results are stale, and why."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.exec_kit import PROGRAM

pytestmark = pytest.mark.process

STEPS = """
[groups.prep]
command = "{prep}"
restart = "never"
outputs = ["data"]

[groups.train]
command = "cp outputs/prep-0/data model"
restart = "never"
after = ["prep"]
outputs = ["model"]
"""
SWEEP = """
[groups.t]
command = "sh train"
restart = "never"
copy = "code"
inputs.data = "data"
summary = "m.json"
matrix = {{ seed = {seeds} }}
"""


def write(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)


def write_sweep(*seeds):
    write("code/train", "cp data/rows m.json")
    write("cluster.toml", SWEEP.format(seeds=[*seeds]))


def stale(user):
    return {node["node"]: node["stale"] for node in json.loads(user("status --json"))["nodes"]}


def test_a_job_is_stale_while_its_upstream_outputs_differ_from_those_it_used(user):
    # given two finished steps
    write("cluster.toml", STEPS.format(prep="echo 1 > data"))
    user("up -d --keep")
    assert "stale (" not in user("wait")

    # when the first runs again and gives other data, then the second is stale
    write("cluster.toml", STEPS.format(prep="echo 2 > data"))
    assert "1 later job would not run again, and may be stale: train-0" in user("apply --yes")
    assert "1 stale (after prep, which has newer results): train-0" in user("wait")

    # when it gives the old data again, then nothing is stale
    write("cluster.toml", STEPS.format(prep="echo 1 | cat > data"))
    user("apply --yes")
    user("wait")
    assert stale(user) == {"prep-0": [], "train-0": []}

    # when its outputs are removed, then only the first step is stale
    shutil.rmtree("outputs/prep-0")
    assert stale(user) == {"prep-0": ["its outputs are gone"], "train-0": []}


def test_results_table_flags_rows_and_averages_that_are_based_on_outdated_input_data(user):
    write_sweep(1)
    write("data/rows", '{"loss": 1}')
    user("up -d --keep")
    user("wait")

    write_sweep(1, 2)
    write("data/rows", '{"loss": 3}')

    assert "1 stale (data/rows has changed): t-0" in user("apply --yes")
    user("wait")
    rows = json.loads(user("results --json"))["rows"]
    assert [row["note"] for row in rows] == ["stale: data/rows has changed", None]
    assert "mixed mean of 1 stale and 1 current" in user("results --mean-over seed")


def test_a_job_resumed_from_a_checkpoint_written_by_older_code_is_stale(user):
    run = "run --name a --copy code --outputs model"
    write("code/train", "echo 1 > model; false")
    user(f"{run} -- sh train", code=5)

    write("code/train", "test -e model")
    said = user(f"{run} --failed -- sh train")

    assert "1 stale (continued from a checkpoint, since which train has changed): job-0" in said


def test_results_command_reports_deleted_outputs_and_uncheckable_inputs_of_a_live_run(user):
    write_sweep(1, 2)
    write("data/rows", '{"loss": 1}')
    user("up -d --keep")
    user("wait")

    shutil.rmtree("outputs/t-0")
    shutil.rmtree("data")

    table = user.json("results")
    assert [row["note"] for row in table["rows"]] == ["its outputs are gone", None]
    assert table["warnings"] == ["1 done (not checked for changes: inputs): t-1"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the file behind stdout")
@pytest.mark.parametrize("flags", [[], ["-d"]])
def test_redirecting_cli_output_into_the_code_folder_does_not_make_results_stale(user, flags):
    write_sweep(1)
    write("data/rows", '{"loss": 1}')

    with open("code/log.txt", "w") as log:
        subprocess.run([*PROGRAM, "up", *flags], stdout=log, stderr=log, check=True)
    user("wait")

    assert "stale (" not in Path("code/log.txt").read_text()
    assert stale(user) == {"t-0": []}

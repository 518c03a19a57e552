"""A run says which of its results are stale, and why."""

import asyncio
import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.dashboard import runs
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.exec_kit import PROGRAM
from tests.kits.waiting import DEADLINE_S, until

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

    # when its outputs are removed, then the first try's identical files count, as after the run
    shutil.rmtree("outputs/prep-0")
    assert stale(user) == {"prep-0": [], "train-0": []}
    assert "1 done" in user("plan --stale").partition("prep")[2].splitlines()[0]

    # when those are removed too, then only the first step is stale
    shutil.rmtree("outputs/earlier")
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

    write("code/train", "test -e model && touch model")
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


def write_job(command="cp rows out"):
    write("data/train.csv", "old")
    keys = "restart = 'never'\noutputs = ['out']\ninputs.rows = 'data/train.csv'"
    write("cluster.toml", f"[groups.t]\ncommand = '{command}'\n{keys}")


@pytest.mark.parametrize("is_killed", [True, False])
def test_status_and_the_dashboard_see_an_edit_after_the_reconciler_is_gone(
    user, monkeypatch, is_killed
):
    monkeypatch.setattr(runs, "PAUSE_FACTOR", 0)
    monkeypatch.setattr(runs, "TIMEOUT_S", DEADLINE_S)
    write_job()
    user("up -d --keep")
    until(lambda: RunStore(find_run(None).store).read().resting)
    user("wait")
    user.kill() if is_killed else user("down")

    async def before_and_after_an_edit():
        watched = runs.WatchedRun(find_run(None) if is_killed else ended_runs()[0])
        before = await watched.status()
        write("data/train.csv", "newer")
        return [seen.status.nodes[0].stale for seen in (before, await watched.status())]

    assert asyncio.run(before_and_after_an_edit()) == [(), ("data/train.csv has changed",)]
    assert "1 stale (data/train.csv has changed)" in user("status", code=int(is_killed))


def test_the_first_table_that_the_dashboard_shows_of_a_live_run_names_stale_results(
    user, monkeypatch
):
    monkeypatch.setattr(runs, "TIMEOUT_S", DEADLINE_S)
    write_job()
    user("up -d --keep")
    user("wait")
    write("data/train.csv", "newer")

    async def first_table():
        watched = runs.WatchedRun(find_run(None))
        await watched.status()
        return json.loads(
            (await watched.results((), "node", (), descending=False, of_all=False))[0]
        )

    assert asyncio.run(first_table())["stale"] == user.json("results")["stale"] != []


@pytest.mark.parametrize("line", ["wait", "up"])
def test_results_that_a_killed_reconciler_did_not_report_are_compared_with_the_edited_file(
    user, line
):
    # given a reconciler that was killed just after it had saved the results
    write_job()
    user("up -d --keep")
    folder = find_run(None)
    until(lambda: RunStore(folder.store).read().resting)
    user("wait")
    results = user("status --json")
    user.kill()
    (folder.path / "results.json").write_text(results)

    write_job("cat rows > out")

    assert "1 stale (the command or env has changed)" in user(line)


def in_shell(words):
    """Run a subcommand with redirections, and return what it wrote to stderr."""
    command = ["sh", "-c", f"{shlex.join(PROGRAM)} {words}"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stderr


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the file behind stdout")
def test_a_log_from_tee_is_no_code_but_a_table_saved_among_the_code_gets_a_warning(user):
    write_sweep(1)
    write("data/rows", '{"loss": 1}')

    in_shell("up 2>&1 | tee code/log.txt")

    assert stale(user) == {"t-0": []}
    assert "table.csv is copied to jobs" in in_shell("results --csv > code/table.csv")
    assert "is copied to jobs" not in in_shell("results --csv > outputs/table.csv")


def test_a_file_that_tee_has_only_inherited_for_reading_still_counts_as_code(user):
    write_sweep(1)
    write("data/rows", '{"loss": 1}')
    write("code/settings", "1")
    in_shell("up 2>&1 | tee log.txt 3< code/settings")

    write("code/settings", "2")

    assert stale(user)["t-0"]


def test_old_outputs_copied_over_new_ones_do_not_pass_as_the_new_result(user):
    write_sweep(1)
    write("data/rows", '{"loss": 1}')
    user("up")
    first = user.json("origin outputs/t-0")
    write("data/rows", '{"loss": 2}')
    user("up --stale -d --keep")
    user("wait")

    shutil.copy(next(Path("outputs/earlier").glob("*/m.json")), "outputs/t-0")

    [row] = user.json("results")["rows"]
    assert (row["loss"], row["note"]) == (2, "its outputs are gone")
    assert user.json("origin outputs/t-0")["ids"] == first["ids"]


def test_a_later_step_never_runs_on_an_emptied_folder(user):
    # given a live run whose first step has lost its file
    steps = STEPS.format(prep="echo 1 > data")
    write("cluster.toml", steps)
    user("up -d --keep")
    user("wait")
    Path("outputs/prep-0/data").unlink()

    # when the second step runs again, then it fails with the cause
    write("cluster.toml", steps.replace("cp outputs/prep-0/data", "ls outputs/prep-0 >"))
    user("apply --yes")
    assert "prep-0 are gone; put them back" in user("wait", code=5)

    # when the run is resumed, then the file is made again first
    user("down")
    user("up --resume")
    assert Path("outputs/train-0/model").read_text() == "data\n"


def test_a_new_step_uses_a_tidied_copy_of_outputs_without_a_repeat_and_stays_stale(user):
    # given a first step whose outputs lack a file, as in a clone of the project
    steps = STEPS.format(prep=f"touch data big; echo >> {user.folder}/ran")
    steps = "name = 'steps'\n" + steps.replace('["data"]', '["data", "big"]')
    write("cluster.toml", steps.partition("[groups.train]")[0])
    user("up")
    shutil.rmtree("outputs/prep-0")
    write("outputs/prep-0/data", "")

    # when a second step is added, then the first is not repeated
    write("cluster.toml", steps)
    assert "some of its outputs were removed" in user("up --resume")
    assert Path("ran").read_text() == "\n"

    # when the file is put back, then only the step that ran without it is out of date
    write("outputs/prep-0/big", "")
    assert "1 stale (after prep, which had edited or missing files)" in user("status")
    user("up --stale")
    user("plan --stale --exit-code")
    assert Path("ran").read_text() == "\n"

"""What the records of real jobs say about their code and data."""

import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.results.records import commits
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.executors.made_from import Fingerprinter
from tests.kits.control.customer import shop
from tests.kits.file_trees import write
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["shop"]

pytestmark = pytest.mark.process

SHAPE = """name = "job"
[groups.t]
restart = "never"
copy = "app"
inputs = { data = "data" }
outputs = ["out"]
"""


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """Wait for hashes and for git even on a busy machine."""
    scan = Fingerprinter.hash_input
    monkeypatch.setattr(
        Fingerprinter,
        "hash_input",
        lambda self, path, _wait_s, **how: scan(self, path, None, **how),
    )
    monkeypatch.setattr(commits, "GIT_S", DEADLINE_S)


def git(*words):
    who = "-c", "user.name=n", "-c", "user.email=n@example.org"
    subprocess.run(["git", "-C", "app", *who, *words], check=True)


def test_a_task_that_modifies_its_own_input_gets_a_warning_and_a_stale_result(user):
    write(user.folder, {"app/train": "echo more >> data/a.csv; touch out", "data/a.csv": "first"})
    Path("cluster.toml").write_text(f"{SHAPE}command = 'sh train'")

    shown = user("up")
    Path("data/a.csv").write_text("first")

    assert f"t-0: its input {user.folder}/data/a.csv changed while it ran" in shown
    assert "data/a.csv has changed" in user("results")


def test_the_git_patch_saved_with_a_result_restores_the_code_that_produced_the_result(user):
    # given a result of uncommitted code
    write(user.folder, {"app/train": "false\n", "data/a.csv": "first"})
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        git(*words)
    Path("app/train").write_text("touch out\n")
    Path("cluster.toml").write_text(f"{SHAPE}command = 'sh train'")
    user("up")

    # when the edit is lost
    git("reset", "--hard")
    assert "train has changed" in user("results")

    # then the patch brings back the code of the result
    [job] = read_records([f"{user.folder}/outputs"]).starts[0].jobs.values()
    git("apply", f"../outputs/.results/{job.patch}")
    assert "has changed" not in user("results")


@pytest.mark.parametrize(("reuse", "versions"), [("true", 1), ("false", 2)])
def test_each_task_records_the_version_of_the_input_data_that_its_machine_received(
    user, shop, reuse, versions
):
    Path("data").write_text("first")
    shop.write(
        f"reuse = {reuse}\nparallel = 1\nrestart = 'never'\ninputs.data = 'data'\noutputs = ['out']\n"
        f"command = 'cp data out; echo more >> {user.folder}/data'",
        count=2,
    )

    assert "while it ran" not in user("up --yes")

    jobs = read_records([f"{user.folder}/outputs"]).starts[0].jobs.values()
    recorded = {job.made_from.inputs["data"] for job in jobs}
    seen = {Path("outputs", job.outputs, "out").read_text() for job in jobs}
    assert None not in recorded
    assert len(recorded) == len(seen) == versions


@pytest.mark.parametrize("is_edited", [False, True])
def test_an_input_edited_during_a_reconciler_outage_is_recorded_as_unknown_on_a_reused_machine(
    user, shop, is_edited
):
    # given a killed run, whose machine has its copy of the data
    Path("data").write_text("first")
    shop.write(
        "reuse = true\nparallel = 1\nrestart = 'never'\ninputs.data = 'data'\noutputs = ['out']\n"
        "command = 'cp data out; cd FOLDER; touch began; until test -e go; do sleep 0.1; done'"
    )
    user("up -d --yes")
    until((shop.folder / "began").exists)
    user.kill()

    # when
    if is_edited:
        Path("data").write_text("second")
    (shop.folder / "go").touch()
    user("up --yes")

    # then
    first, second = read_records([f"{user.folder}/outputs"]).starts[0].latest_job_records().values()
    assert Path("outputs", second.outputs, "out").read_text() == "first"
    assert second.made_from.inputs == ({"data": None} if is_edited else first.made_from.inputs)

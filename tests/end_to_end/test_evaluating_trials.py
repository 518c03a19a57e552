"""The commands of "Evaluate each trial" in docs/guides/sweeps.md repeat only what it promises."""

import csv
import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.documents import blocks, copy_examples
from tests.kits.ssh.hosts import QUICK, Lab

pytestmark = pytest.mark.timeout(300)

FIRST_RUN, ADD_TRIAL, EDIT_EVALUATION = (
    block for block in blocks("docs/guides/sweeps.md", "sh") if "evaluate.toml" in block
)
MAKE_TABLE = next(line for line in FIRST_RUN.splitlines() if "list_models.py" in line)
UPDATE_ALL = f"""
cluster-reconciler up train.toml --stale
{MAKE_TABLE}
cluster-reconciler up evaluate.toml --stale
"""
GIT = "git -c user.name=user -c user.email=user@example.org"


class Reader:
    """Follows the guide in a copy of its example, whose scripts log each of their starts."""

    def __init__(self, folder, provider=""):
        """`provider`: the table of the provider `lab`, if the jobs are to run there."""
        copy_examples(folder)
        self.log, self.project = folder / "starts", folder / "my-evaluation"
        example = folder / "examples/evaluation"
        for step in ("train", "evaluate"):
            with (example / step / f"{step}.py").open("a") as script:
                script.write(f"print({step!r}, sys.argv[1], file=open({str(self.log)!r}, 'a'))\n")
            with (example / f"{step}.toml").open("a") as shape:
                shape.write(provider and f"provider = 'lab'\n{provider}\n")
        self.project.parent.joinpath("my-sweep").mkdir()

    def run(self, commands, folder=None):
        """Run shell commands in the project, and return what they printed."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            ["sh", "-euc", commands], cwd=folder or self.project, env={**os.environ, "PATH": path},
            text=True, capture_output=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def jobs_run_by(self, commands, folder=None):
        """Run shell commands, and return the step and the argument of each job that they ran."""
        self.log.write_text("")
        self.run(commands, folder)
        return sorted(self.log.read_text().splitlines())

    def begin(self):
        return self.jobs_run_by(FIRST_RUN, self.project.with_name("my-sweep"))

    def results(self, run):
        printed = self.run(f"cluster-reconciler results -r {run} --csv")
        return [*csv.DictReader(io.StringIO(printed))]

    def stale_rows(self, run):
        return sum("stale" in row.get("note", "") for row in self.results(run))


def evaluations(*trials):
    return [f"evaluate models/trial-{trial}/model.json" for trial in trials]


def assert_only_needed_jobs_run(reader, monkeypatch):
    assert reader.begin() == [*evaluations(0, 1), "train 3", "train 30"]
    table = (reader.project / "models/trials.csv").read_text()
    assert [table] == blocks("docs/guides/sweeps.md", "csv")

    assert reader.jobs_run_by(ADD_TRIAL) == [*evaluations(2), "train 10"]

    assert reader.jobs_run_by(EDIT_EVALUATION) == evaluations(0, 1, 2)
    assert reader.jobs_run_by(UPDATE_ALL) == []

    # when the project has moved, then nothing runs again
    reader.project = reader.project.rename(reader.project.with_name("moved"))
    assert reader.jobs_run_by(UPDATE_ALL) == []

    # when a user with another state directory adds a trial in a clone, then only that trial runs
    reader.run(f"{GIT} init && {GIT} add . && {GIT} commit -m results && {GIT} clone . ../clone")
    reader.project = reader.project.with_name("clone")
    monkeypatch.setenv("XDG_STATE_HOME", str(reader.project.with_name("other-state")))
    add_trial = f"sed -i 's/3, 10/2, 3, 10/' train.toml{UPDATE_ALL}"
    assert reader.jobs_run_by(add_trial) == [*evaluations(3), "train 2"]
    scores = sorted(reader.results("evaluate"), key=lambda row: float(row["loss"]))
    assert [row["k"] for row in scores] == ["30", "10", "3", "2"]
    assert reader.stale_rows("train") == reader.stale_rows("evaluate") == 0


@pytest.mark.process
def test_a_new_trial_causes_one_evaluation_and_an_edited_evaluation_no_training(user, monkeypatch):
    assert_only_needed_jobs_run(Reader(user.folder), monkeypatch)


@pytest.mark.server
def test_on_an_ssh_host_only_the_needed_trainings_and_evaluations_run(user, monkeypatch):
    with Lab(user.folder / "lab", QUICK) as lab:
        keys = f"kind = 'ssh'\nhosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"

        assert_only_needed_jobs_run(Reader(user.folder, f"[providers.lab]\n{keys}"), monkeypatch)


@pytest.mark.process
def test_a_stale_training_marks_an_evaluation_only_once_its_model_has_changed(user):
    reader = Reader(user.folder)
    reader.begin()

    # when an edit of the training affects only the model with k = 3
    reader.run("sed -i 's/Random(0)/Random(int(k == 3))/' train/train.py")

    assert (reader.stale_rows("train"), reader.stale_rows("evaluate")) == (2, 0)
    assert reader.jobs_run_by(UPDATE_ALL) == [*evaluations(0), "train 3", "train 30"]


@pytest.mark.process
def test_models_that_were_fetched_to_outputs_are_evaluated_without_a_new_training(user):
    reader = Reader(user.folder)
    reader.project = user.folder / "examples/evaluation"
    reader.run("sed -i.old /outputs_to/d train.toml && cluster-reconciler up train.toml")

    add_outputs_to = "mv train.toml.old train.toml && cluster-reconciler up train.toml --resume"

    assert reader.jobs_run_by(add_outputs_to + UPDATE_ALL) == evaluations(0, 1)

"""Results are found after their folder, or the `outputs_to` that names it, has changed."""

import os
import shutil
from pathlib import Path

import pytest

from cluster_reconciler import all_results
from tests.kits.file_trees import write

pytestmark = pytest.mark.process

SHAPE = """
name = "job"
[groups.trial]
matrix.x = [1, 2]
copy = "COPY"
outputs = ["model"]
command = "echo trial$x >> HERE/ran; echo begun; sh train.sh"
#trial
[groups.eval]
after = ["trial"]
restart = "never"
copy = "COPY"
outputs = ["score"]
command = "echo eval >> HERE/ran; echo 1 > score"
#eval
"""
REUSED = "the results in outputs/ are reused"


class Project:
    def __init__(self, user, monkeypatch):
        self.user, self.folder = user, user.folder / "project"
        write(self.folder, {"train.sh": "echo $x > model", "code/train.sh": "echo $x > model"})
        monkeypatch.chdir(self.folder)
        self.copy = "code"
        self.fetch_to()

    def fetch_to(self, trial="", eval=""):  # noqa: A002 - the group's name
        text = SHAPE.replace("COPY", self.copy).replace("HERE", str(self.user.folder))
        for group, folder in ("trial", trial), ("eval", eval or trial):
            text = text.replace(f"#{group}", folder and f'outputs_to = "{folder}"')
        Path("cluster.toml").write_text(text)

    def lose_state(self):
        shutil.rmtree(os.environ["XDG_STATE_HOME"])

    def edit_comment(self):
        with open(f"{self.copy}/train.sh", "a") as script:
            script.write("\n# a comment")

    def jobs_run_by(self, line):
        (self.user.folder / "ran").write_text("")
        self.said = " ".join(self.user(line).split())
        return sorted((self.user.folder / "ran").read_text().split())

    def results(self):
        """The folder and the note of each result."""
        rows = self.user.json("results trial eval")["rows"]
        return {
            row["node"]: (row["folder"] and os.path.relpath(row["folder"]), row["note"] or "")
            for row in rows
        }


def current_in(trial, evaluation=""):
    homes = {"trial-0": trial, "trial-1": trial, "eval-0": evaluation or trial}
    return {node: (f"{home}/{node}", "") for node, home in homes.items()}


@pytest.fixture
def project(user, monkeypatch):
    return Project(user, monkeypatch)


@pytest.mark.parametrize("flag", ["--resume", "--stale", "--failed"])
def test_results_in_outputs_are_kept_when_outputs_to_is_added_in_a_clone(project, user, flag):
    user("up")
    project.lose_state()
    project.fetch_to("models")
    assert REUSED in user("plan --stale") and REUSED not in user("validate")

    assert project.jobs_run_by(f"up {flag}") == []

    assert REUSED in project.said
    assert project.results() == current_in("models")
    assert REUSED not in user("plan --stale")


@pytest.mark.parametrize("has_state", [True, False])
def test_a_backup_is_named_in_a_warning_but_never_resumed(project, user, has_state):
    user("up")
    shutil.copytree("outputs", "backup")
    assert "backup/" not in user("plan --stale") + user("results")
    shutil.rmtree("outputs")
    if not has_state:
        project.lose_state()
    warning = 'set outputs_to = "backup"'
    assert all(warning in user(line) for line in ("results", "results --all", "plan --resume"))

    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]

    assert warning in project.said
    assert project.results() == current_in("outputs")
    assert warning not in user("plan --resume")


def test_a_folder_that_outputs_to_no_longer_names_is_not_resumed_without_the_state(project, user):
    project.fetch_to("first")
    user("up")
    project.lose_state()
    project.fetch_to("second")

    said = [" ".join(user(line).split()) for line in ("results", "plan --resume")]

    assert all("outputs_to no longer names first/" in each for each in said)
    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]


def test_a_backup_does_not_stand_in_for_a_deleted_result(project, user):
    user("up")
    shutil.copytree("outputs", "backup")

    shutil.rmtree("outputs/eval-0")

    assert project.results()["eval-0"] == (None, "its outputs are gone")
    assert project.jobs_run_by("up --stale") == ["eval"]


@pytest.mark.parametrize("has_state", [True, False])
@pytest.mark.parametrize("new", ["weights", "deep/down/weights", "../weights"])
def test_all_subcommands_find_a_folder_that_was_moved_along_with_outputs_to(
    project, user, new, has_state
):
    # given
    project.fetch_to("models", "reports")
    user("up")
    if not has_state:
        project.lose_state()

    # when
    os.renames("models", new)
    project.fetch_to(new, "reports")
    project.edit_comment()

    # then
    assert "accepted the edits for 3 results" in user("accept --yes")
    assert project.results() == current_in(new, "reports")
    assert {row["note"] for row in all_results().rows} == {"edits of the code were accepted"}
    [step] = user.json("origin reports/eval-0")["read"]
    assert {os.path.relpath(each["folder"]) for each in step["results"]} == {
        f"{new}/trial-0",
        f"{new}/trial-1",
    }
    assert project.jobs_run_by("up --stale") == []


def test_a_project_does_not_resume_the_results_of_another_whose_folder_it_shares(
    project, user, monkeypatch
):
    user("up")
    project.lose_state()
    shutil.copytree(".", "../other", ignore=shutil.ignore_patterns("outputs"))
    monkeypatch.chdir("../other")

    project.fetch_to("../project/outputs")

    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]


def test_accept_reaches_both_a_folder_and_the_copy_that_outputs_to_names(project, user):
    user("up")
    shutil.copytree("outputs", "copy")
    project.fetch_to("copy")
    project.edit_comment()

    user("accept --yes")

    for folder in "outputs", "copy":
        project.fetch_to(folder)
        assert project.results() == current_in(folder)
        assert user.json(f"origin {folder}/trial-0")["accepted"]


def test_a_former_outputs_folder_that_is_copied_as_code_makes_no_result_stale(project, user):
    # given
    project.copy = "."
    project.fetch_to()
    user("up")
    project.fetch_to("models")
    project.edit_comment()

    # when `accept` writes to that folder
    user("accept --yes")

    # then
    assert project.results() == current_in("outputs")
    assert project.jobs_run_by("up --stale") == []
    for deleted in "outputs/.results/logs", "outputs":
        shutil.rmtree(deleted)
        assert project.results() == current_in("models")
        assert project.jobs_run_by("up --stale") == []


def test_deleting_one_file_of_a_former_outputs_folder_is_still_an_edit_of_the_code(project, user):
    project.copy = "."
    project.fetch_to()
    user("up")
    project.fetch_to("models")
    user("up")

    os.remove("outputs/trial-0/model")

    assert all("stale" in note for _, note in project.results().values())


def rename(_):
    os.rename("outputs", "models")


def rename_and_edit(project):
    rename(project)
    project.fetch_to("models")


def rename_and_apply(project):
    rename_and_edit(project)
    project.user("apply --yes")


def restore(_):
    os.rename("outputs", "../old")
    shutil.copytree("../old", "outputs", copy_function=shutil.copyfile)


@pytest.mark.parametrize("copy", ["code", "."])
@pytest.mark.parametrize(
    ("change", "home"),
    [
        (rename, "models"),
        (rename_and_edit, "models"),
        (rename_and_apply, "models"),
        (restore, "outputs"),
    ],
)
def test_a_live_run_finds_moved_results_as_it_does_once_it_has_ended(
    project, user, change, home, copy
):
    project.copy = copy
    project.fetch_to()
    user("up -d --keep")
    user("wait")

    change(project)

    for has_ended in False, True:
        if has_ended:
            user("down")
        assert project.results() == current_in(home)
        nodes = user.json("status")["nodes"]
        assert {os.path.dirname(os.path.relpath(node["outputs"])) for node in nodes} == {home}
        for line in "results", "status", "plan --stale":
            assert ("were moved to models/" in " ".join(user(line).split())) == (change is rename)

"""Results are found after their folder, or the `outputs_to` that names it, has changed."""

import os
import shutil
from pathlib import Path

import pytest

from cluster_reconciler import all_results, up
from tests.kits.file_trees import write
from tests.kits.log_kit import logged
from tests.kits.waiting import until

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
command = "echo eval >> HERE/ran; cat outputs/trial-*/model > score"
#eval
"""
REUSED = "the results in outputs/ are reused"


class Project:
    def __init__(self, user, monkeypatch):
        self.user, self.folder = user, user.folder / "project"
        (user.folder / "cluster.toml").unlink()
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

    assert all("not reuse the results in first/" in each for each in said)
    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]


def with_a_note_of_another_folder(project):
    project.fetch_to("first")
    project.user("up --resume")
    shutil.rmtree("first")


def with_a_folder_that_was_renamed_to_outputs(project):
    shutil.rmtree("outputs")
    project.fetch_to("first")
    project.user("up")
    os.rename("first", "outputs")
    project.lose_state()


def with_a_renamed_shape_file(project):
    os.rename("cluster.toml", "old.toml")
    shutil.rmtree("outputs")
    project.user("up old.toml")
    os.remove("old.toml")
    project.lose_state()


@pytest.mark.parametrize(
    "prepare",
    [
        with_a_note_of_another_folder,
        with_a_folder_that_was_renamed_to_outputs,
        with_a_renamed_shape_file,
    ],
)
def test_outputs_is_not_reused_unless_this_file_wrote_its_last_start_there(project, user, prepare):
    user("up")
    prepare(project)
    project.fetch_to("models")

    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]

    assert "not reuse the results in outputs/" in project.said


def test_a_shape_file_without_a_name_does_not_resume_the_results_of_another(project, user):
    text = Path("cluster.toml").read_text().replace('name = "job"', "")
    write(Path(), {"small.toml": text, "large.toml": text})
    user("up small.toml")

    assert project.jobs_run_by("up --resume large.toml") == ["eval", "trial1", "trial2"]


def test_one_of_two_folders_is_restored_in_a_clone(project, user):
    project.fetch_to("models", "reports")
    user("up")
    shutil.copytree("models", "../backup")
    user("up --rerun eval")
    project.lose_state()

    shutil.rmtree("models")
    os.rename("../backup", "models")

    assert project.results() == current_in("models", "reports")
    assert project.jobs_run_by("up --stale") == []


def test_results_in_a_former_folder_do_not_hide_that_the_last_start_has_failed(project, user):
    project.fetch_to("outputs", "reports")
    user("up")
    project.fetch_to("models", "reports")
    write(Path("code"), {"train.sh": "false"})
    Path("cluster.toml").write_text(
        Path("cluster.toml").read_text().replace("matrix", "retries = 0\nmatrix")
    )
    user("up", code=5)
    project.lose_state()

    shutil.rmtree("models")

    user("wait", code=5)
    assert project.results()["trial-0"][0] is None


def test_a_project_does_not_resume_a_shared_folder_whose_owner_has_moved_its_shape_file(
    project, user, monkeypatch
):
    project.fetch_to("../shared")
    user("up")
    shutil.copytree(".", "../other")
    os.renames("cluster.toml", "conf/cluster.toml")

    monkeypatch.chdir("../other")

    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]


def test_a_folder_that_was_moved_up_is_resumed_although_another_project_is_above(project, user):
    (user.folder / "pyproject.toml").touch()
    project.fetch_to("results/first")
    user("up")
    project.lose_state()

    os.rename("results/first", "models")
    project.fetch_to("models")

    assert project.jobs_run_by("up --stale") == []


def test_the_outputs_of_another_run_are_not_shown_in_place_of_deleted_ones(project, user):
    Path("other.toml").write_text(Path("cluster.toml").read_text().replace('"job"', '"other"'))
    user("up other.toml")
    os.rename("outputs", "../theirs")
    user("up")
    shutil.rmtree("outputs")

    shutil.copytree("../theirs", "outputs", copy_function=shutil.copyfile)

    rows = user.json("results -r job trial eval")["rows"]
    assert {(row["folder"], row["note"]) for row in rows} == {(None, "its outputs are gone")}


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


@pytest.mark.parametrize("has_state", [True, False])
def test_results_and_accept_find_the_project_of_a_folder_that_was_moved_deeper(
    project, user, has_state
):
    user("up")
    if not has_state:
        project.lose_state()
    os.renames("outputs", "store/models")
    project.fetch_to("store/models")
    assert project.results() == current_in("store/models")
    project.edit_comment()

    assert "changed train.sh" in " ".join(user("accept --yes").split())

    assert project.jobs_run_by("up --stale") == []


@pytest.mark.parametrize(
    ("old", "new", "shared"),
    [
        ("cluster.toml", "cluster.toml", "outputs"),
        ("cluster.toml", "renamed.toml", "outputs"),
        ("outputs", "models", "models"),
    ],
)
def test_a_project_does_not_resume_the_results_of_another_whose_folder_it_shares(
    project, user, monkeypatch, old, new, shared
):
    user("up")
    project.lose_state()
    shutil.copytree(".", "../other", ignore=shutil.ignore_patterns("outputs"))
    os.rename(old, new)
    monkeypatch.chdir("../other")

    project.fetch_to(f"../project/{shared}")

    assert project.jobs_run_by("up --resume") == ["eval", "trial1", "trial2"]


def test_a_project_shows_its_own_results_in_a_folder_that_another_has_used_since(
    project, user, monkeypatch
):
    project.fetch_to("../shared")
    user("up")
    shutil.copytree(".", "../other")
    monkeypatch.chdir("../other")
    write(Path("code"), {"train.sh": "echo other > model"})
    user("up")

    monkeypatch.chdir(project.folder)

    folder, note = project.results()["trial-0"]
    assert (Path(folder, "model").read_text(), note) == ("1\n", "")


def test_another_shape_file_with_the_same_name_causes_no_warning(project, user):
    project.fetch_to("first")
    user("up")
    shutil.copy("cluster.toml", "later.toml")
    Path("later.toml").write_text(Path("later.toml").read_text().replace("first", "second"))
    user("up later.toml")
    project.lose_state()

    assert "does not reuse" not in user("plan --resume")


def test_a_program_that_resumes_is_warned_of_a_renamed_folder(project, user):
    user("up")
    os.rename("outputs", "models")

    with logged("WARNING") as lines:
        up("cluster.toml", resume=True).wait()

    assert [text for text in lines if "not reuse the results in models/" in text]


def test_a_result_whose_folder_was_restored_from_an_older_backup_is_stale(project, user):
    user("up")
    shutil.copytree("outputs", "../backup", copy_function=shutil.copyfile)
    project.edit_comment()
    user("up --stale")

    shutil.rmtree("outputs")
    assert set(project.results().values()) == {(None, "its outputs are gone")}
    os.rename("../backup", "outputs")

    assert all(note.startswith("stale: ") for _, note in project.results().values())
    user("accept --yes")
    assert project.jobs_run_by("up --stale") == []


def test_a_later_step_gets_the_outputs_that_were_moved_while_the_run_was_up(project, user):
    # given a step of which one task has ended
    hold = user.folder / "hold"
    hold.touch()
    wait = f"while [ $x = 2 ] && [ -e {hold} ]; do sleep 0.05; done"
    write(Path("code"), {"train.sh": f"{wait}; echo $x > model"})
    user("up -d")
    until(lambda: project.results()["trial-0"][0])

    # when
    rename_and_apply(project)
    hold.unlink()

    # then
    user("wait")
    assert Path("models/eval-0/score").read_text() == "1\n2\n"
    assert project.results() == current_in("models")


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


def test_excluding_a_former_outputs_folder_from_the_copy_makes_no_result_stale(project, user):
    project.copy = "."
    project.fetch_to()
    user("up")
    project.fetch_to("models")
    user("up --rerun eval")
    file = Path("cluster.toml")

    file.write_text(
        file.read_text().replace("outputs =", 'copy_exclude = ["/outputs/"]\noutputs =')
    )

    assert project.results() == current_in("models")


@pytest.mark.parametrize("folder", [".live", ".results", ".origins"])
def test_an_edit_in_a_folder_that_is_only_named_like_ours_makes_results_stale(
    project, user, folder
):
    write(Path("code"), {f"conf/{folder}/settings": "1"})
    user("up")

    write(Path("code"), {f"conf/{folder}/settings": "22"})

    assert all(note.startswith("stale: ") for _, note in project.results().values())


@pytest.mark.parametrize("lost", ["a file of the user's", "another run's results"])
def test_deleting_an_outputs_folder_with_other_files_is_an_edit_of_the_code(project, user, lost):
    # given jobs that got those files as code
    project.copy = "."
    project.fetch_to()
    if lost == "another run's results":
        Path("other.toml").write_text(Path("cluster.toml").read_text().replace('"job"', '"other"'))
        user("up other.toml")
        os.remove("other.toml")
    else:
        user("up")
        write(Path("outputs"), {"split-1/table": "data"})
    project.fetch_to("models")
    user("up --rerun eval")

    shutil.rmtree("outputs")

    assert project.results()["eval-0"][1].startswith("stale: ")


def test_deleting_one_file_of_a_former_outputs_folder_is_still_an_edit_of_the_code(project, user):
    project.copy = "."
    project.fetch_to()
    user("up")
    project.fetch_to("models")
    user("up")

    os.remove("outputs/trial-0/model")

    assert all("stale" in note for _, note in project.results().values())


def test_a_run_that_was_started_through_a_link_keeps_the_paths_of_its_results(project, user):
    link = user.folder / "link"
    link.symlink_to(project.folder)
    user(f"up -d --keep {link}/cluster.toml")
    user("wait")

    live = user.json("status")["nodes"]
    user("down")

    for node in *live, *user.json("status")["nodes"]:
        assert node["outputs"] == f"{link}/outputs/{node['node']}" and node["origin"]


def rename(_):
    os.rename("outputs", "models")


def rename_and_edit(project):
    rename(project)
    project.fetch_to("models")


def rename_and_apply(project):
    rename_and_edit(project)
    project.user("apply --yes")


def delete_and_keep_a_backup(_):
    shutil.copytree("outputs", "models")
    shutil.rmtree("outputs")


def copy_and_edit(project):
    shutil.copytree("outputs", "models")
    project.fetch_to("models")


def restore(_):
    os.rename("outputs", "../old")
    # The live reconciler may create the folder of its records meanwhile.
    shutil.copytree("../old", "outputs", copy_function=shutil.copyfile, dirs_exist_ok=True)


@pytest.mark.parametrize("copy", ["code", "."])
@pytest.mark.parametrize(
    ("change", "home"),
    [
        (rename, "models"),
        (rename_and_edit, "models"),
        (rename_and_apply, "models"),
        (delete_and_keep_a_backup, "models"),
        (copy_and_edit, "models"),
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
            assert ("not reuse the results in models/" in " ".join(user(line).split())) == (
                change in (rename, delete_and_keep_a_backup)
            )


def only_edit(project):
    project.fetch_to("models")


def rename_deeper_and_edit(project):
    os.renames("outputs", "results/first")
    project.fetch_to("results/first")


def begin_sweep(project, user, outputs_to="", more="", trial_keys=""):
    """Starts two tasks that copy the project. Returns once the first has its result."""
    project.copy = "."
    project.fetch_to(outputs_to)
    shape = Path("cluster.toml").read_text().replace("matrix", f"{trial_keys}\nmatrix")
    Path("cluster.toml").write_text(shape + more)
    wait = f"while [ $x != 1 ] && [ ! -e {user.folder}/ends$x ]; do sleep 0.05; done"
    write(Path(), {"train.sh": f"{wait}; echo $x > model"})
    user("up -d")
    until(lambda: project.results()["trial-0"][0])
    until(lambda: "trial2" in (user.folder / "ran").read_text())


def apply_twice(user, former="outputs"):
    """The second `apply` also sees the records that the run has written again after the first."""
    said = user("apply --yes")
    until(lambda: any(Path(former).glob(".results/*.jsonl")))
    return " ".join((said + user("status") + user("apply --yes")).split())


def starts_of_second_task(user):
    (user.folder / "ends2").touch()
    user("wait")
    return (user.folder / "ran").read_text().split().count("trial2")


@pytest.mark.parametrize(
    "change", [rename_and_edit, copy_and_edit, only_edit, rename_deeper_and_edit]
)
def test_the_own_results_of_a_live_run_are_no_edit_that_restarts_its_jobs(project, user, change):
    begin_sweep(project, user)
    copies = (
        "checkpoints/trial-1/20270101T000000Z-1",
        "earlier/trial-0-20270101-000000",
        "earlier/incomplete-trial-0-20270101-000000",
        "earlier/.origins",
        "incomplete/trial-1",
        "incomplete/earlier/trial-1-20270101-000000",
        "rescued/trial-0",
        ".fetching-trial-1-0123abcd/tree",
    )
    write(Path("outputs"), {f"{folder}/model": "0" for folder in copies})

    change(project)

    assert "were edited" not in apply_twice(user)
    assert starts_of_second_task(user) == 1


def test_the_results_of_a_removed_group_are_no_edit_that_restarts_jobs(project, user):
    prepare = '[groups.prepare]\nrestart = "never"\noutputs = ["data"]\ncommand = "echo 1 > data"'
    begin_sweep(project, user, more=prepare)
    until(lambda: user.json("results prepare")["rows"][0]["folder"])
    project.fetch_to()
    user("apply --yes")

    only_edit(project)

    assert "were edited" not in apply_twice(user)
    assert starts_of_second_task(user) == 1


def test_results_beside_the_code_are_no_edit_when_outputs_to_changes(project, user):
    begin_sweep(project, user, outputs_to=".")

    only_edit(project)

    assert "were edited" not in apply_twice(user, former=".")
    assert starts_of_second_task(user) == 1


def test_the_first_checkpoint_beside_the_code_is_no_edit(project, user):
    begin_sweep(project, user, outputs_to=".", trial_keys='checkpoints = "ckpt"')

    write(Path(), {"checkpoints/trial-1/20270101T000000Z-1/ckpt/step": "1"})

    assert "were edited" not in " ".join(user("apply --yes").split())
    assert starts_of_second_task(user) == 1


def test_a_folder_that_the_user_makes_for_checkpoints_is_an_edit(project, user):
    begin_sweep(project, user, outputs_to=".")

    os.mkdir("checkpoints")

    assert "were edited" in " ".join(user("apply --yes").split())
    assert starts_of_second_task(user) == 2


@pytest.mark.parametrize(
    "file", ["trial-2024/settings.py", "trial-7", "rescued", "checkpoints", "checkpoints/base.pt"]
)
def test_code_that_is_named_like_the_results_beside_it_is_still_code(project, user, file):
    write(Path(), {file: "1"})
    begin_sweep(project, user, outputs_to=".")

    write(Path(), {file: "22"})

    assert "were edited" in " ".join(user("apply --yes").split())
    assert starts_of_second_task(user) == 2


@pytest.mark.parametrize(
    "files",
    [
        {"outputs/settings.yaml": "lr: 1"},
        {"outputs/checkpoints/pretrained.pt": "1"},
        {"other/.results/20260101T000000Z-0123abcd.jsonl": "", "other/trial-0/model": "1"},
    ],
    ids=["beside its results", "beside its checkpoints", "the results of another start"],
)
def test_files_that_a_live_run_has_not_written_are_still_an_edit(project, user, files):
    begin_sweep(project, user)
    only_edit(project)
    user("apply --yes")

    write(Path(), files)

    assert "were edited" in " ".join(user("apply --yes").split())
    assert starts_of_second_task(user) == 2


@pytest.mark.parametrize("file", ["pretrained.pt", "checkpoints/pretrained.pt", "earlier/notes"])
def test_deleting_a_users_file_with_a_former_outputs_folder_makes_results_stale(
    project, user, file
):
    # given a job that got the file as code
    begin_sweep(project, user)
    only_edit(project)
    user("apply --yes")
    write(Path("outputs"), {file: "1"})
    user("apply --yes")
    assert starts_of_second_task(user) == 2
    user("down")

    # when
    shutil.rmtree("outputs")

    # then
    assert project.results()["trial-1"][1].startswith(f"stale: outputs/{file}")

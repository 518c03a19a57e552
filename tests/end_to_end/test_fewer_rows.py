"""A start moves the folders of jobs that their group no longer has to `earlier/`."""

import shutil
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group
from cluster_reconciler.executors.providers.process import ProcessProvider
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SHAPE = """
name = "{name}"
[groups.trial]
{size}
copy = "code"
command = "echo $CLUSTER_RECONCILER_NODE >score"
outputs = ["score"]
[groups.merge]
after = ["trial"]
workdir = "."
command = "cat outputs/trial-*/score >merged"
outputs = ["merged"]
{more}
"""


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project/code").mkdir(parents=True)
    monkeypatch.chdir("project")
    Path("code/train.py").touch()


def write(size, name="sweep", file="cluster.toml", more=""):
    Path(file).write_text(SHAPE.format(size=size, name=name, more=more))


def moved():
    return sorted(path.read_text().strip() for path in Path("outputs/earlier").glob("trial*/score"))


@pytest.mark.parametrize(
    ("more", "fewer"), [("matrix.x = [1, 2, 3]", "matrix.x = [1, 2]"), ("count = 3", "count = 2")]
)
def test_a_later_step_in_a_workdir_merges_only_the_present_jobs(user, more, fewer):
    write(more)
    user("up")

    write(fewer)
    said = user("up")

    assert Path("merged").read_text().split() == ["trial-0", "trial-1"]
    assert moved() == ["trial-2"] and "moved to earlier/: trial-2" in said
    (folder,) = Path("outputs/earlier").glob("trial-2-*")
    assert "trial-2" in user(f"origin {folder}")
    assert folder.name in user("results --all --json")


def test_the_folders_of_a_project_that_was_moved_are_still_its_own(user, monkeypatch):
    write("count = 2")
    user("up")
    monkeypatch.chdir(Path.cwd().rename(user.folder / "renamed"))

    write("count = 1")
    user("up")

    assert moved() == ["trial-1"]


@pytest.mark.parametrize("line", ["up --resume", "up --stale", "up --rerun trial-0"])
@pytest.mark.parametrize(("place", "gone"), [("copy", []), ("workdir", ["trial-1"])])
def test_a_start_that_keeps_results_moves_folders_only_for_a_step_in_a_workdir(
    user, line, place, gone
):
    file = Path("cluster.toml")
    write("matrix.x = [1, 2]")
    file.write_text(file.read_text().replace('workdir = "."', f'{place} = "."'))
    user("up")

    file.write_text(file.read_text().replace("[1, 2]", "[1]"))
    user(line)

    assert moved() == gone and Path("outputs/trial-1").exists() != bool(gone)


def test_a_stale_merge_leaves_out_a_removed_row_from_the_middle(user):
    write("matrix.x = [1, 2, 3]")
    user("up")

    write("matrix.x = [1, 3]")
    user("up --stale")

    assert Path("merged").read_text().split() == ["trial-0", "trial-2"]


@pytest.mark.parametrize("step", ["", "after = ['trial']\n"])
def test_a_kept_result_moves_back_when_its_row_returns(user, step):
    for rows, line in ("[1, 2]", "up"), ("[1]", "up"), ("[1, 2]", "up --resume"):
        text = SHAPE.format(size=f"matrix.x = {rows}", name="sweep", more="")
        Path("cluster.toml").write_text(text if step else text.partition("[groups.merge]")[0])
        said = user(line)

    assert Path("outputs/trial-1/score").exists() and moved() == [], said
    assert "would run 0 of" in user("plan --resume")


def test_a_merge_follows_the_rows_that_apply_removes_and_adds_again(user):
    def merge_becomes(*names):
        merged = Path("merged")
        until(lambda: merged.exists() and merged.read_text().split() == [*names])

    lasting = "[groups.lasting]\ncommand = 'sleep 600'\nrestart = 'never'"
    write("matrix.x = [1, 2]", more=lasting)
    user("up -d")
    merge_becomes("trial-0", "trial-1")

    write("matrix.x = [1]", more=lasting)
    user("apply --yes")
    merge_becomes("trial-0")

    write("matrix.x = [1, 2]", more=lasting)
    user("apply --yes")
    merge_becomes("trial-0", "trial-1")
    user("down")


def test_folders_of_another_run_of_the_user_or_of_a_removed_group_stay(user):
    write("count = 2", name="other", file="other.toml")
    user("up other.toml")
    write("count = 1", more="[groups.old]\ncopy = 'code'\nrestart = 'never'\ncommand = 'touch a'")
    user("up")
    shutil.copytree("outputs/trial-0", "outputs/trial-7")
    Path("outputs/trial-8").mkdir()

    write("count = 1")
    said = user("up")

    assert all(Path("outputs", n).exists() for n in ("trial-1", "trial-7", "trial-8", "old-0"))
    assert "no job will replace: outputs/old-0" in said


def test_a_folder_that_is_an_input_stays(user):
    write("count = 2")
    user("up")

    write("count = 1\ninputs.best = 'outputs/trial-1/score'")
    user("up")

    assert moved() == []


@pytest.mark.parametrize("store", [None, Path("store.json")])
def test_a_program_moves_its_folders(store):
    for count in (3, 2):
        command = "echo $CLUSTER_RECONCILER_NODE >score"
        group = Group("trial", count=count, copy="code", command=command, outputs=["score"])
        shape = ClusterShape(groups=[group])
        with Cluster.start(shape, providers=[ProcessProvider()], store=store) as run:
            run.wait_finished()

    assert moved() == ["trial-2"]


@pytest.mark.server
def test_a_refused_start_moves_nothing(tmp_path):
    group = "image = 'pytorch/pytorch'\ncommand = 'echo 1 >score'\noutputs = ['score']\n"
    (tmp_path / "rented").mkdir()
    with project_at_vast(tmp_path / "rented", speed=20, load=0.1, lag=0.1) as project:
        project.write(f"{group}count = 2")
        assert project.run("up")[0] == 0

        project.write(f"{group}count = 1")
        project.env["VAST_API_KEY"] = "revoked"
        code, said = project.run("up")

        assert code != 0 and (project.folder / "outputs/worker-1/score").exists(), said

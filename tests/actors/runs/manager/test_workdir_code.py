"""The code in a local `workdir` makes results stale, and the job's own files do not."""

import subprocess
from pathlib import Path

import pytest

from cluster_reconciler import Group, up
from cluster_reconciler.executors.support.log import logger

pytestmark = pytest.mark.process

JOB = '[groups.t]\ncommand = "sh train.sh"\nrestart = "never"\nworkdir = "."\n'


def track_all():
    subprocess.run("git init -q . && git add *.*", shell=True, check=True)


def test_up_stale_repeats_the_job_of_init_after_an_edit_of_its_script(user):
    # given the file of `init`, in a folder without Git
    Path("train.sh").write_text("echo 1 >> losses")
    Path("cluster.toml").unlink()
    user("init --job -- sh train.sh")
    user("up")

    # when nothing was edited, then nothing runs, and the gap in the check is named
    said = user("up --stale")
    assert "runs 0 of 1 job" in said
    assert "this start keeps 1 job (not checked for changes: files that Git does not list" in said

    # when the script was edited, then it runs again
    Path("train.sh").write_text("echo 2 >> losses")
    assert "1 stale job (train.sh has changed): worker-0" in user("up --stale")
    assert Path("losses").read_text().split() == ["1", "2"]


def test_tracked_files_are_code_unless_a_job_may_have_written_them(user):
    # given a later step that rewrites a tracked table
    Path("train.sh").write_text("cat rate.txt > model")
    Path("rate.txt").write_text("1")
    Path("table.csv").write_text("old")
    Path("empty.py").touch()
    later = JOB.replace("groups.t", "groups.u").replace("sh train.sh", "echo new > table.csv")
    Path("cluster.toml").write_text(f"{JOB}{later}after = ['t']")
    track_all()
    Path("new.py").touch()
    user("up")

    # when only the jobs have written, or the shape file has a new comment, then nothing is stale
    Path("cluster.toml").write_text(f"{JOB}{later}after = ['t']  # last")
    said = user("up --stale")
    assert "this start keeps 2 jobs (not checked for changes: new.py, table.csv): t-0, u-0" in said

    # when the user edits a tracked file, then that is named
    Path("rate.txt").write_text("2")
    assert user("results").count("stale: rate.txt has changed") == 2

    # when the same code moves to `copy`, then the result holds
    Path("rate.txt").write_text("1")
    Path("table.csv").write_text("old")
    Path("cluster.toml").write_text(JOB.replace("workdir", "copy"))
    assert "would run 0 of 1 job" in user("plan --stale")


def test_settings_that_git_does_not_track_are_named_but_the_shape_file_is_not(user):
    Path("train.sh").write_text("cat conf.yaml")
    subprocess.run("git init -q . && git add train.sh", shell=True, check=True)
    Path("conf.yaml").write_text("rate: 1")
    Path("cluster.toml").write_text(JOB)
    user("up")

    assert "this start keeps 1 job (not checked for changes: conf.yaml): t-0" in user("up --stale")
    assert "(not checked for changes: conf.yaml)" in user("results")


def test_ignored_code_and_edited_files_are_named_but_what_the_job_writes_is_not(user):
    Path(".gitignore").write_text("local.py\nvendor\nruns\n.venv\n")
    Path("train.sh").write_text("mkdir runs; touch model.pt metrics.json runs/saved.yaml")
    subprocess.run("git init -q . && git add train.sh", shell=True, check=True)
    for name in [
        "config.json",
        "rate.txt",
        "same.txt",
        "local.py",
        "vendor/a.py",
        ".venv/pyvenv.cfg",
        ".venv/a.py",
    ]:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    Path("cluster.toml").write_text(JOB)
    user("up")
    assert "(not checked for changes: config.json, local.py, vendor/)" in user("results")

    Path("local.py").unlink()
    Path("rate.txt").write_text("2")

    assert "(not checked for changes: config.json, rate.txt, vendor/): t-0" in user("up --stale")


def test_a_file_that_the_command_names_is_checked_unless_the_job_writes_it(user):
    # given a job without Git that reads two named files and writes a third
    Path("train.sh").write_text("cat train.csv params.json >> model")
    Path("train.csv").write_text("1")
    Path("params.json").write_text("1")
    Path("cluster.toml").write_text(JOB.replace(".sh", ".sh train.csv --set=params.json -o model"))
    user("up")
    assert "model" not in user("results")

    # when either is edited, then the result is stale
    Path("params.json").write_text("2")
    assert "stale: params.json has changed" in user("results")
    Path("train.csv").write_text("2")
    assert "runs 1 of 1 job" in user("up --stale")

    # when only the job has rewritten its file, then nothing runs
    said = user("up --stale")
    assert "runs 0 of 1 job" in said
    assert "list it in the group's `inputs`" in said


def test_edits_outside_the_workdir_are_named_and_the_target_of_a_link_is_code(user):
    # given a workdir that is a part of a repository
    for name in "exp/train.sh", "lib/m.py", "lib/same.py", "lib/linked.py", "data/a", "exp/in/a":
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("true")
    Path("exp/m.py").symlink_to("../lib/linked.py")
    Path(".gitignore").write_text("data\nin\n")
    subprocess.run("git init -q . && git add exp lib", shell=True, check=True)
    job = JOB.replace('"."', '"exp"').replace(".sh", ".sh ../data")
    Path("cluster.toml").write_text(job)
    user("up")
    assert "not checked" not in user("results")

    # when a module beside it, a named folder and an ignored one are edited, then they are named
    for name in "lib/m.py", "data/a", "exp/in/a":
        Path(name).write_text("edited")
    assert "(not checked for changes: ../data/, ../lib/m.py, in/)" in user("results")

    # when the target of a tracked link is edited, then the result is stale
    Path("lib/linked.py").write_text("edited")
    assert "stale: ../lib/linked.py has changed" in user("results")


def test_an_edit_while_the_job_runs_makes_it_stale_but_apply_restarts_nothing(user):
    Path("train.sh").write_text("echo 1 >> ran; echo '# edited' >> train.sh")
    Path("cluster.toml").write_text(JOB)
    user("up -d --keep")

    assert "1 stale (train.sh has changed): t-0" in user("wait")
    assert "no changes" in user("apply --yes")
    assert Path("ran").read_text() == "1\n"


def test_a_run_without_a_shape_file_knows_its_script(user):
    Path("train.sh").write_text("true")
    user("run --name a -- sh train.sh")

    Path("train.sh").write_text("true # edited")

    assert "stale: train.sh has changed" in user("results -r a")


@pytest.mark.usefixtures("user")
def test_a_sweep_from_python_is_repeated_after_an_edit_of_its_script(monkeypatch):
    said = []
    monkeypatch.setattr(logger, "warning", lambda text, *parts: said.append(text.format(*parts)))
    group = Group("t", command="sh train.sh", matrix={"x": [1]}, workdir=".")
    for loss in "1", "1", "2":
        Path("train.sh").write_text(f"echo {loss} >> losses")
        up(group, name="mine", resume="stale").wait()

    assert Path("losses").read_text().split() == ["1", "2"]
    assert "not checked for changes: files that Git does not list" in "".join(said)


@pytest.mark.parametrize("has_git", [True, False])
@pytest.mark.parametrize("command", ["python3 pkg/train.py", "python3 -m pkg.train"])
def test_an_edit_of_an_untracked_module_makes_the_result_stale(user, command, has_git):
    # given a script that imports a module, which Git does not track
    Path("pkg").mkdir()
    module = Path("rate.py" if "-m" in command else "pkg/rate.py")
    module.write_text("RATE = 1")
    Path("pkg/train.py").write_text("import rate; print(rate.RATE, file=open('losses', 'a'))")
    Path("cluster.toml").write_text(JOB.replace("sh train.sh", command))
    if has_git:
        track_all()
    user("up")
    assert "rate.py" not in user("results")

    # when the module is edited
    module.write_text("RATE = 22")

    # then the job runs again
    assert f"1 stale job ({module} has changed)" in user("up --stale")
    assert Path("losses").read_text().split() == ["1", "22"]

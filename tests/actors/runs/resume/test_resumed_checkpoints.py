"""Which checkpoints a resumed job gets, and what is known of their past, on real local nodes."""

import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.writer import RecordFile
from cluster_reconciler.actors.runs.resume.gathering import _with_usable_checkpoint
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.waiting import until

pytestmark = pytest.mark.process

NEVER_STARTS = "after = ['gate']\n[groups.gate]\nrestart = 'never'\ncommand = 'false'"


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project/code").mkdir(parents=True)
    monkeypatch.chdir("project")


def write(script, keys="restart = 'never'"):
    Path("code/job.sh").write_text(f"mkdir -p ckpt\n{script}")
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\ncopy = 'code'\ncommand = 'sh job.sh'\n"
        f"checkpoints = ['ckpt']\n{keys}"
    )


def test_a_result_is_stale_if_any_earlier_try_wrote_its_checkpoint_with_other_code(user):
    for version in "AB":
        write(f"echo {version} >> ckpt/a; test -e added")
        user("up --resume", code=5)

    write("echo A >> ckpt/a; test -e added")
    Path("code/added").touch()
    user("up --resume")

    assert "1 stale (continued from a checkpoint" in user("plan --stale")


def test_outputs_move_to_an_edited_outputs_folder_that_already_has_the_checkpoint_copy(user):
    # given unfinished outputs, and a copy that is in both folders
    write("echo first > ckpt/a; false")
    user("up", code=5)
    copy = "checkpoints/t-0/20260314-091502-b4ff17cf0000"
    for home in "outputs", "new":
        shutil.copytree("outputs/t-0", f"{home}/{copy}")
    record_checkpoint(copy)

    # when a resumed run with the other folder ends before the job starts
    write("true", f"restart = 'never'\noutputs_to = 'new'\n{NEVER_STARTS}")
    user("up --resume", code=5)

    assert Path("new/t-0/ckpt/a").read_text() == "first\n"


SAVES = """cmp ckpt/a ckpt/b || [ ! -e ckpt/a ] || exit 1
step=$(cat {plan}); [ "$step" = broken ] && exit 1
echo $step >> ckpt/a
[ $step = killed ] && echo last > {plan} && kill -9 $$
echo $step >> ckpt/b
[ $step = stopped ] && kill -9 $$
[ $step = last ]
"""


def resume(user, step, keys="restart = 'never'", *, code=5, edit=""):
    """Resume a job that saves `step` to two files, and that cannot load them if they differ."""
    (plan := user.folder / "plan").write_text(step)
    write(SAVES.format(plan=plan) + edit, keys)
    return user("up --resume", code=code)


def steps_in(pattern):
    return [path.read_text().split() for path in Path("outputs").glob(f"{pattern}/ckpt/a")]


@pytest.mark.parametrize("keys", ["", "reuse = true"])
def test_a_job_that_cannot_load_a_half_written_checkpoint_gets_its_older_files(user, keys):
    resume(user, "first")

    said = resume(user, "killed", f"restart = 'on-failure'\nretries = 2\n{keys}", code=0)

    assert steps_in("t-0") == [["first", "last"]]
    assert ["first", "killed"] in steps_in("earlier/*")
    assert "continues from the older checkpoints in" in said


def test_a_torn_save_is_passed_over_across_starts_and_in_a_copied_project(user, monkeypatch):
    for step in "first", "killed", "last":
        resume(user, step)
    subprocess.run(["cp", "-r", ".", "../copy"], check=True)
    monkeypatch.chdir("../copy")
    shutil.rmtree("../project")

    resume(user, "last", code=0)

    assert steps_in("t-0") == [["first", "last"]]


@pytest.mark.parametrize(
    ("failures", "edit"),
    [(["broken", "broken"], ""), (["broken"], "# mended"), (["saves"], "")],
    ids=["the older files fail too", "the code is edited", "the failed try has saved"],
)
def test_a_failure_with_another_cause_does_not_cost_the_newest_save(user, failures, edit):
    for step in "first", "stopped", *failures:
        resume(user, step)

    resume(user, "last", code=0, edit=edit)

    assert steps_in("t-0") == [["first", "stopped", *{*failures} - {"broken"}, "last"]]


@pytest.mark.server
def test_a_docker_job_that_cannot_load_a_half_written_checkpoint_gets_its_older_files(
    user, monkeypatch
):
    keys = f"provider = 'docker'\n[providers.docker]\nimage = '{IMAGE}'\nnetwork = 'host'"
    monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
    monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
    with own_engine() as engine:
        monkeypatch.setenv("DOCKER_HOST", engine.host)
        for script in "echo whole > ckpt/a; false", "echo half > ckpt/a; kill -9 $$":
            write(script, f"restart = 'never'\n{keys}")
            user("up --resume", code=5)

        write("grep whole ckpt/a", f"restart = 'on-failure'\nretries = 1\n{keys}")
        user("up --resume")

    assert steps_in("t-0") == [["whole"]]


def record_checkpoint(folder, **fields):
    """Make the record of the first start's job name `folder` as the copy to continue from."""
    (job,) = read_records(["outputs"]).starts[0].jobs.values()
    file = RecordFile("outputs", job.start)
    file.add(replace(job, checkpoint=folder, **fields))
    file.write()


def test_a_resume_warns_if_a_jobs_only_checkpoint_copy_is_gone(user):
    resume(user, "first")
    record_checkpoint("checkpoints/t-0/20260314-091502-b4ff17cf0000", is_torn=True)

    assert "are gone, so it starts without them" in resume(user, "last", code=0)


def test_a_task_does_not_continue_from_a_folder_that_another_matrix_row_has_filled_since(user):
    script, keys = "echo $x >> ckpt/a; false", "restart = 'never'\nmatrix.x = "
    write(script, f"{keys}['a']")
    user("up", code=5)
    record_checkpoint("t-0")
    write(script, f"{keys}['b']")
    user("up", code=5)
    found = read_records(["outputs"])
    (job,) = found.starts[0].jobs.values()

    assert found.checkpoint_folder_of(job)
    assert _with_usable_checkpoint(job, found, print).checkpoint == ""


def test_a_local_job_with_two_torn_saves_in_a_row_gets_its_good_files_each_time(user):
    for step in "first", "killed", "last", "killed", "last":
        resume(user, step)

    resume(user, "last", code=0)

    assert steps_in("t-0") == [["first", "last"]]


@pytest.mark.parametrize("gang", ["", "count = 2\ntogether = true"])
def test_a_job_whose_first_save_is_torn_is_told_how_to_start_from_scratch(user, gang):
    keys = f"restart = 'never'\n{gang}"
    others_wait = f"mkdir {user.folder}/saver || {{ rmdir ckpt; sleep 600; }}"
    write(f"{others_wait}; echo half > ckpt/a; kill -9 $$", keys)
    assert "from scratch" not in user("up", code=5)
    write("test ! -e ckpt/a", keys)

    said = user("up --resume", code=5)
    for folders in re.findall(r"half written.* move away (.*?)(?: \(|, then)", said):
        for folder in folders.split(" and "):
            shutil.rmtree(folder)

    assert "stale" not in user("up --resume")


def test_a_passing_failure_does_not_cost_the_save_that_a_job_made_on_its_stop_signal(user):
    resume(user, "first")
    save = "sleep 0.5; echo signal | tee -a ckpt/a ckpt/b; exit 0"
    write(f"trap '{save}' TERM; touch {user.folder}/runs; sleep 600 & wait")
    user("up -d --resume")
    until((user.folder / "runs").exists)
    user("down")

    fails_once = f"! rm {user.folder}/runs"
    write(fails_once, "restart = 'on-failure'\nretries = 1")
    user("up --resume")

    assert steps_in("t-0") == [["first", "signal"]]


def test_a_job_killed_with_its_reconciler_is_not_recorded_as_running_until_the_resume(user):
    write("sleep 600")
    with subprocess.Popen(
        [sys.executable, "-m", "cluster_reconciler", "up", "--unattended=0"]
    ) as up:
        try:
            user.commands(1)
        finally:
            up.kill()
    user.commands(0)
    dead_at = datetime.now(UTC)

    write("true")
    user("up --resume")

    (job,) = read_records(["outputs"]).starts[0].jobs.values()
    assert job.duration <= (dead_at - job.began_at).total_seconds()


def test_a_resume_names_the_fetched_outputs_if_they_replace_a_missing_checkpoint_copy(user):
    resume(user, "first")
    record_checkpoint("checkpoints/t-0/20260314-091502-b4ff17cf0000")

    assert "are gone, so it continues from outputs/t-0" in resume(user, "last", code=0)

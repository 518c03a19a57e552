"""Continuing a project's jobs with `--resume` and `--stale`, on real local nodes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.writer import RecordFile
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    Path("train.csv").write_text("old\n")


def write_sweep(user, values, *, then="true", top="", keys=""):
    def job(name, label, command):
        return (
            f"[groups.{name}]\nrestart = 'never'\noutputs = ['out']\n{keys}\n"
            f"command = 'echo {label} >> {user.folder}/ran; {command}'\n"
        )

    Path("cluster.toml").write_text(
        f"name = 'job'\n{top}\n"
        + job("prepare", "prepare", "echo ready > out")
        + job("trial", "$x", f"echo $x-$(cat train.csv) >> out; {then}")
        + f"after = ['prepare']\ninputs.'train.csv' = 'train.csv'\nmatrix.x = {list(values)}\n"
        + job("best", "best", "cat outputs/trial-*/out > out")
        + "after = ['trial']\n"
    )


def ran(user):
    """Return the jobs that have started since the last call."""
    witness = user.folder / "ran"
    names = sorted(witness.read_text().split())
    witness.write_text("")
    return names


def best():
    return sorted(Path("outputs/best-0/out").read_text().split())


def test_a_copied_project_without_its_state_runs_only_what_is_stale_or_new(user, monkeypatch):
    # given a sweep whose data was changed between its first and its second row
    write_sweep(user, "a")
    user("up --resume")
    assert ran(user) == ["a", "best", "prepare"]
    Path("train.csv").write_text("new\n")
    write_sweep(user, "ba")
    assert "--stale" in user("up --resume")
    assert ran(user) == ["b", "best"]

    # when it is copied to another computer, and grows there
    subprocess.run(["cp", "-r", ".", "../copy"], check=True)
    monkeypatch.chdir("../copy")
    shutil.rmtree("../project")
    shutil.rmtree(os.environ["XDG_STATE_HOME"])
    write_sweep(user, "cba")

    # then the plan says what is left, and only that runs
    assert user("plan --stale --exit-code", code=3).splitlines()[:3] == [
        "prepare   1 done",
        "trial     1 done, 1 stale (train.csv has changed), 1 not run",
        "best      1 stale (after trial, which has other tasks now)",
    ]
    user("up --stale")
    assert ran(user) == ["a", "best", "c"]
    assert best() == ["a-new", "b-new", "c-new"]
    user("plan --stale --exit-code")
    assert "5 of 5 jobs succeeded" in user("up --stale")
    assert ran(user) == []


def test_another_count_variable_or_output_is_repeated_only_on_request(user, monkeypatch):
    def write(count, outputs):
        monkeypatch.setenv("LR", str(count))
        monkeypatch.setenv("HF_TOKEN", f"secret-{count}")
        Path("cluster.toml").write_text(
            "allow = ['exposed-secret']\n"
            f"name = 'job'\n[groups.t]\nrestart = 'never'\ncount = {count}\noutputs = {outputs}\n"
            "env = {HF_TOKEN = 'plain-env:HF_TOKEN', LR = 'plain-env:LR'}\n"
            f"command = 'touch a b; echo $CLUSTER_RECONCILER_INDEX >> {user.folder}/ran'\n"
        )

    write(1, ["a"])
    user("up")

    write(2, ["a", "b"])
    user("up --resume")

    assert ran(user) == ["0", "1"]
    reasons = "count has changed; $LR has changed; b was added to outputs"
    assert f"1 done, 1 stale ({reasons})" in user("plan --stale")
    user("up --stale")
    assert ran(user) == ["0"]
    user("plan --stale --exit-code")


def test_removed_outputs_are_made_again_only_for_a_step_that_needs_them(user):
    write_sweep(user, "ab")
    user("up")
    ran(user)
    shutil.rmtree("outputs/trial-1")

    assert "gone" in user("up --failed")
    assert ran(user) == []

    write_sweep(user, "abc")
    assert "--resume" in user("up --failed", code=2)
    user("up --resume")
    assert ran(user) == ["b", "best", "c"]
    assert best() == ["a-old", "b-old", "c-old"]


def test_plan_and_up_give_the_same_reason_for_repeating_a_job_that_is_done(user):
    write_sweep(user, "a")
    user("up")
    ran(user)
    shutil.rmtree("outputs/trial-0")

    job = user.json("plan --stale")["jobs"][-1]
    planned, said = user("plan --stale"), user("up --stale")

    line = "this start repeats 1 done job (after trial, which runs): best-0"
    assert line in planned and line in said
    assert (job["runs"], job["reasons"]) == (True, ["after trial, which runs"])
    assert ran(user) == ["a", "best"]


@pytest.mark.parametrize("step", ["prepare", "trial"])
def test_plan_names_the_jobs_that_run_when_a_new_step_needs_removed_outputs(user, step):
    write_sweep(user, "a")
    user("up")
    ran(user)
    shutil.rmtree(f"outputs/{step}-0")
    new = f"restart = 'never'\nafter = ['{step}']\ncommand = 'echo new >> {user.folder}/ran'"
    write_sweep(user, "a", top=f"[groups.new]\n{new}")

    jobs = user.json("plan --resume")["jobs"]
    user("up --resume")

    assert ran(user) == sorted(job["values"].get("x", job["group"]) for job in jobs if job["runs"])


def test_plan_predicts_how_many_jobs_run_when_a_killed_run_is_resumed(user):
    # given a plain `up` of a grown sweep, killed before it has repeated the old row
    go = user.folder / "go"
    wait = f"until [ -e {go} ]; do sleep 0.05; done"
    group = f"[groups.t]\nrestart = 'never'\nparallel = 1\ncommand = '{wait}'\n"
    go.touch()
    Path("cluster.toml").write_text(group + "matrix.x = ['a']")
    user("up")
    go.unlink()
    Path("cluster.toml").write_text(group + "matrix.x = ['b', 'a']")
    user("up -d")
    until(lambda: "unfinished" in user("plan --resume"))
    user.kill()

    planned, said = user("plan --resume"), user("up -d --resume")

    assert "runs 2 of 2 jobs" in said
    assert "would run 2 of 2 jobs" in planned


def test_plan_tells_failed_and_interrupted_tasks_from_those_that_have_not_run(user):
    Path("cluster.toml").write_text(
        "[groups.t]\nrestart = 'never'\nmatrix.x = ['a', 'b', 'c']\nparallel = 1\n"
        f"command = 'test $x = b && touch {user.folder}/on && sleep 300'"
    )
    user("up -d")
    until((user.folder / "on").exists)
    user("down")

    assert "t   1 failed, 1 interrupted, 1 not run" in user("plan --resume")


def test_a_failed_task_continues_from_its_outputs_on_another_provider(user):
    write_sweep(user, "ab", then="test $x = a")
    user("up", code=5)
    ran(user)

    other = f"[providers.other]\nkind = 'process'\nstate_dir = '{user.folder}/other'"
    write_sweep(user, "ab", top=other, keys="provider = 'other'")
    said = user("up -d --failed")
    user("wait")

    assert (user.folder / "other").is_dir()
    assert "trial-1 continues from outputs/trial-1" in said and "from scratch" in said
    assert ran(user) == ["b", "best"]
    assert best() == ["a-old", "b-old", "b-old"]
    user("up --stale")
    assert best() == ["a-old", "b-old"]


def test_up_without_resume_says_what_it_repeats_and_which_folders_are_left_over(user):
    write_sweep(user, "abc")
    user("up")

    write_sweep(user, "de")
    said = user("up")

    assert "repeats 2 tasks" in said
    assert "old output folders that no job replaces were moved to earlier/: trial-2" in said

    # and the rows that had the same numbers in both starts can be put together
    ran(user)
    write_sweep(user, "abcde")
    user("up --resume")
    assert ran(user) == ["best"]
    assert best() == [f"{x}-old" for x in "abcde"]


def test_a_killed_run_continues_after_its_project_folder_is_renamed(user):
    wait = f"until [ $x = a -o -e {user.folder}/go ]; do sleep 0.05; done"
    write_sweep(user, "ab", then=wait)
    user("up -d")
    until(lambda: user.json("status")["run"]["succeeded"] == 2)
    user.kill()

    (user.folder / "project").rename(user.folder / "renamed")
    user("up -d -r job")
    (user.folder / "go").touch()
    user("wait")

    assert [name for name in ran(user) if name != "b"] == ["a", "best", "prepare"]
    assert {*best()} == {"a-old", "b-old"}
    assert not (user.folder / "project").exists()


def test_results_finds_the_outputs_of_a_killed_run_in_its_renamed_folder(user):
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\nrestart = 'never'\nsummary = 'm.json'\n"
        "command = 'cp given.json m.json'\ninputs.'given.json' = 'given.json'\n"
    )
    Path("given.json").write_text('{"loss": 0.25}')
    user("up -d --keep")
    user("wait")
    user.kill()

    renamed = (user.folder / "project").rename(user.folder / "renamed")

    for command in "results", "results -r job", "results --all":
        [row] = user.json(command)["rows"]
        assert (row["loss"], row["note"], row["folder"]) == (0.25, None, f"{renamed}/outputs/t-0")


def test_a_run_that_was_ended_in_its_renamed_folder_shows_there_how_it_has_ended(user):
    write_two_tasks(user, "sleep 300")
    user("up -d")
    until(lambda: any(node["state"] == "running" for node in user.json("status")["nodes"]))
    (user.folder / "project").rename(user.folder / "renamed")

    said = user("down -r job")

    assert "`up -d --resume` gives the jobs" in said
    assert [node["state"] for node in user.json("status")["nodes"]] == ["stopped", "stopped"]
    assert "its records are in two places" in user("cancel t-0", code=2)


def test_apply_after_renaming_the_folder_is_refused_even_before_any_job_has_finished(user):
    write_two_tasks(user, "sleep 300")
    user("up -d")
    (user.folder / "project").rename(user.folder / "renamed")

    assert "the project has moved" in user("apply -r job cluster.toml --yes", code=2)


def test_apply_after_renaming_the_folder_of_a_live_run_repeats_no_finished_job(user):
    write_sweep(user, "a")
    user("up -d --keep")
    user("wait")
    ran(user)
    (user.folder / "project").rename(user.folder / "renamed")
    write_sweep(user, "ab")

    assert "`down -r job` and keep its results with `up --resume`" in user("status", code=2)
    assert "the project has moved" in user("apply -r job cluster.toml --yes", code=2)
    user("down -r job")
    user("up --resume")

    assert ran(user) == ["b", "best"]
    assert best() == ["a-old", "b-old"]


@pytest.mark.parametrize(
    ("flag", "repeated"),
    [("--resume", []), ("--stale", ["a", "best"]), ("--failed", ["a", "best"])],
)
def test_a_takeover_with_an_edited_command_keeps_successes_only_with_resume(user, flag, repeated):
    write_sweep(user, "a")
    user("up -d --keep")
    user("wait")
    user.kill()
    ran(user)

    write_sweep(user, "a", then="echo more >> out")
    user(f"up -d {flag}")
    user("wait")

    assert ran(user) == repeated


def test_run_command_repeats_a_job_for_edited_code_only_with_the_stale_flag(user):
    Path("train").write_text(f"echo 1 >> {user.folder}/ran")
    user("run --name a --copy . --resume -- sh train")
    Path("train").write_text(f"echo 2 >> {user.folder}/ran")

    user("run --name a --copy . --resume -- sh train")
    assert ran(user) == ["1"]
    user("run --name a --copy . --stale -- sh train")
    assert ran(user) == ["2"]
    assert "--stale needs the --name" in user("run --stale -- true", code=2)


def test_finished_jobs_are_not_rerun_after_the_outputs_folder_setting_changes(user):
    write_sweep(user, "a")
    user("up")
    ran(user)
    write_sweep(user, "ab")
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace("outputs = ", "outputs_to = 'new'\noutputs = "))

    user("up --failed")

    assert ran(user) == ["b", "best"]
    assert Path("new/best-0/out").read_text().split() == ["a-old", "b-old"]
    assert {job["state"] for job in user.json("plan --stale")["jobs"]} == {"done"}


def test_the_stale_flag_reruns_a_killed_runs_jobs_with_the_edited_code(user):
    Path("train").write_text(f"echo old >> out; [ $x = a ] || (touch {user.folder}/on; sleep 300)")
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\ncopy = '.'\ncommand = 'sh train'\nrestart = 'never'\n"
        "outputs = ['out']\nmatrix.x = ['a', 'b', 'c']\nparallel = 1"
    )
    user("up -d")
    until((user.folder / "on").exists)
    user.kill()
    Path("train").write_text("echo new >> out")

    user("up -d --stale")

    assert "stale (" not in user("wait --timeout 1m")
    assert [Path(f"outputs/t-{n}/out").read_text() for n in range(3)] == ["new\n"] * 3


def test_resuming_a_finished_sweep_shows_its_results_and_records_no_further_start(user):
    write_sweep(user, "a")
    user("up")
    Path("train.csv").write_text("new\n")

    for line in "up --resume", "up -d --resume":
        said = user(line)
        assert "3 of 3 jobs succeeded" in said and "`results` shows" in said
        assert "2 stale (train.csv has changed): best-0, trial-0" in said
        assert said.count("train.csv has changed") == 1 and "--stale would run 2" in said

    assert len(user.json("up --resume")["results"]) == 3
    assert len([*Path("outputs/.results").glob("*.jsonl")]) == 1


def test_a_job_that_died_with_a_killed_foreground_run_continues_from_its_outputs(user):
    on = user.folder / "on"
    write_sweep(user, "a", then=f"test -e {on} || (touch {on}; sleep 60)", top="unattended = 0")
    with subprocess.Popen([sys.executable, "-m", "cluster_reconciler", "up", "-q"]) as first:
        until(on.exists)
        first.kill()

    user("up --resume")

    assert ran(user) == ["a", "a", "best", "prepare"]
    assert best() == ["a-old", "a-old"]


def write_two_tasks(user, command):
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\nrestart = 'never'\noutputs = ['out']\nmatrix.x = ['a', 'b']\n"
        f"command = 'echo $x >> {user.folder}/ran; echo $x > out; {command}'\n"
    )


@pytest.mark.parametrize(("flag", "repeated"), [("--failed", ["b"]), ("--resume", ["a", "b"])])
def test_jobs_with_deleted_outputs_rerun_with_the_resume_flag_but_not_the_failed_flag(
    user, flag, repeated
):
    write_two_tasks(user, "test $x = a")
    user("up", code=5)
    ran(user)
    shutil.rmtree("outputs")

    user(f"up {flag}", code=5)

    assert ran(user) == repeated


def test_resuming_skips_succeeded_jobs_even_if_the_result_records_cannot_be_written(user):
    write_two_tasks(user, "test $x = a")
    Path("outputs").mkdir()
    Path("outputs/.results").write_text("in the way")
    user("up", code=5)
    ran(user)

    for flag in "--failed", "--resume":
        assert "cannot be recorded" in user(f"up {flag}", code=5)
        assert ran(user) == ["b"]


def test_resuming_with_the_stale_flag_warns_if_the_result_records_are_missing(user):
    write_two_tasks(user, "true")
    user("up -d --keep")
    until(lambda: RunStore(find_run(None).store).read().resting)
    user.kill()
    shutil.rmtree("outputs/.results")

    assert "--stale cannot tell which jobs are out of date" in user("up -d --stale")


@pytest.mark.parametrize("key", ["outputs", "checkpoints"])
def test_unfinished_work_survives_an_interrupted_resume_with_an_edited_outputs_folder(user, key):
    def write(folder, command, more=""):
        Path("cluster.toml").write_text(
            f"name = 'job'\n[groups.t]\nrestart = 'never'\n{key} = ['out']\n"
            f"outputs_to = '{folder}'\ncommand = '{command}'\n{more}"
        )

    # given a job that has left unfinished work
    write("old", "echo first > out; false")
    user("up", code=5)
    if key == "checkpoints":  # Local nodes make no copies, so the outputs are turned into one.
        (job,) = read_records(["old"]).starts[0].jobs.values()
        copy = "checkpoints/t-0/20260314T091502Z-b4ff17cf"
        os.renames("old/t-0", f"old/{copy}")
        file = RecordFile("old", job.start)
        file.add(replace(job, outputs="", fetch="", checkpoint=copy, checkpoint_at=job.ended_at))
        file.write()

    # when a resumed run with another folder ends before that job starts
    gate = "after = ['gate']\n[groups.gate]\nrestart = 'never'\ncommand = 'false'"
    write("new", "echo second >> out", gate)
    user("up --resume", code=5)
    write("new", "echo second >> out")
    user("up --resume")

    assert Path("new/t-0/out").read_text().split() == ["first", "second"]


@pytest.mark.parametrize(("edited", "later"), [("echo  ready", []), ("echo other", ["a", "best"])])
def test_undoing_an_edit_repeats_later_steps_only_if_it_had_changed_the_files(user, edited, later):
    write_sweep(user, "a")
    user("up")
    Path("cluster.toml").write_text(Path("cluster.toml").read_text().replace("echo ready", edited))
    user("up --stale")
    ran(user)

    write_sweep(user, "a")
    assert ("after prepare" in user("results")) == bool(later)
    user("up --stale")

    assert ran(user) == [*later, "prepare"]
    assert "stale" not in user("results")


@pytest.mark.parametrize(
    ("flag", "is_killed"),
    [("--resume", False), ("--stale", True), *proofs(("--resume", True), ("--stale", False))],
)
def test_interrupting_the_repeat_of_a_removed_first_step_keeps_later_results(user, flag, is_killed):
    hold, file = user.folder / "hold", Path("cluster.toml")
    write_sweep(user, "a")
    waits = f"touch out; if rm {hold}; then until test -e {hold}.end; do sleep 0.1; done; fi"
    file.write_text(file.read_text().replace("echo ready", f"{waits}; echo ready"))
    user("up")
    ran(user)
    shutil.rmtree("outputs/prepare-0")
    hold.touch()
    user("up -d --stale")
    until(lambda: not hold.exists(), "prepare runs again")
    if is_killed:
        user.kill()
    else:
        user("down")

    Path(f"{hold}.end").touch()
    user(f"up {flag}")

    assert {*ran(user)} == {"prepare"}
    assert "stale" not in user("results")


def test_the_starts_of_a_shrunk_sweep_are_reported_consistently(user):
    write_sweep(user, "ab")
    user("up")

    write_sweep(user, "a")
    said = user("up --resume")

    assert "is removed" not in said
    assert "best-0" not in user("results --all")
    labels = {row["run"] for row in user.json("results --all best")["rows"]}
    assert labels == {run["id"] for run in user.json("ps --all")["runs"]}


def test_results_names_a_missing_input_and_still_sees_an_edited_command(user):
    Path("raw.csv").touch()
    write_sweep(user, "a", keys="inputs.raw = 'raw.csv'")
    user("up")

    Path("raw.csv").unlink()
    write_sweep(user, "a", keys="inputs.raw = 'raw.csv'", then="echo edited")

    said = user("results")
    assert "raw.csv" in said and "stale: the command" in said


def test_the_refusal_of_stale_on_a_live_run_says_how_to_repeat_a_group(user):
    write_sweep(user, "a")
    user("up -d --keep")

    assert "restart GROUP" in user("up --stale", code=2)


def test_undoing_an_edit_that_broke_the_setup_repeats_nothing(user):
    # given a finished sweep, and a repeat that failed before any command
    def write(setup):
        keys = f"setup = '{setup}'\nscalars.loss = 'loss {{}}'"
        write_sweep(user, "ab", then="echo loss 0.25", keys=keys)

    write("true")
    user("up")
    ran(user)
    write("exit 7")
    user("up --stale", code=5)
    for table in user("results"), user("results --all"):
        assert "`setup`" in table
    assert "no line matches" not in user("results")
    assert "1 failed" in user("plan --stale")

    # when the edit is undone
    write("true")
    assert "1 failed" in user("plan --resume")
    user("up --stale")

    # then the first results are back
    assert (ran(user), best()) == ([], ["a-old", "b-old"])
    assert user("results").count("0.25") == 2

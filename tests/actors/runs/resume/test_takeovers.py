"""What takeovers and `apply` keep and repeat, on real local nodes."""

import shutil
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import pytest

from cluster_reconciler.actors.runs.control.run_dir import archiving
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from tests.kits.control.jobs import noted_exits
from tests.kits.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project/code").mkdir(parents=True)
    monkeypatch.chdir("project")
    Path("data").write_text("data")
    Path("code/version").write_text("old")
    (user.folder / "ran").touch()


def write_sweep(user, rows, *, then="true", keys=""):
    """Write a sweep whose tasks wait for as long as the file `hold` exists."""
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\nrestart = 'never'\noutputs = ['out']\ncopy = 'code'\n"
        f"inputs.data = 'data'\nmatrix.x = {list(rows)}\n{keys}\n"
        f"command = 'echo $x-$(cat version) > out; echo $x >> {user.folder}/ran; "
        f"while [ -e {user.folder}/hold ]; do sleep 0.05; done; {then}'\n"
        "[groups.best]\nrestart = 'never'\noutputs = ['out']\nafter = ['t']\n"
        "command = 'cat outputs/t-*/out > out'\n"
    )


def ran(user):
    return sorted((user.folder / "ran").read_text().split())


def best():
    return sorted(Path("outputs/best-0/out").read_text().split())


def end_a_task_without_a_reconciler(user):
    (user.folder / "hold").touch()
    user("up -d")
    until(lambda: ran(user))
    user.kill()
    (user.folder / "hold").unlink()
    until(noted_exits)


def test_resuming_keeps_an_uncollected_success_whose_command_was_edited(user):
    write_sweep(user, "a")
    end_a_task_without_a_reconciler(user)
    write_sweep(user, "a", then="echo edited")

    user("up -d --resume")

    assert "2 stale (the command or env has changed): best-0, t-0" in user("wait")
    assert (ran(user), best()) == (["a"], ["a-old"])


def test_an_uncollected_success_is_kept_when_its_inputs_move_with_the_project(user):
    Path("vars").write_text("API_TOKEN=made-up-0123456789")
    Path("code/report").write_text("""printf '{"said": "%s"}' $API_TOKEN > s.json""")
    write_sweep(user, "a", then="sh report", keys="env_file = 'vars'\nsummary = 's.json'")
    end_a_task_without_a_reconciler(user)
    (user.folder / "project").rename(user.folder / "renamed")

    user("up -d -r job")

    assert "stale" not in user("wait")
    assert (ran(user), best()) == (["a"], ["a-old"])
    assert not any(row.get("note") for row in user.json("results")["rows"])
    (records,) = Path("outputs/.results").glob("*.jsonl")
    assert '"said"' in records.read_text() and "0123456789" not in records.read_text()


def test_a_task_with_earlier_settings_goes_on_after_its_project_has_moved(user):
    write_sweep(user, "a")
    (user.folder / "hold").touch()
    user("up -d")
    until(lambda: ran(user))
    write_sweep(user, "a", then="echo edited")
    user("apply --no-restart -y")
    user.kill()
    (user.folder / "project").rename(user.folder / "renamed")

    user("up -d -r job")
    (user.folder / "hold").unlink()
    user("wait")

    assert (ran(user), best()) == (["a"], ["a-old"])
    assert not (user.folder / "project").exists()


@pytest.mark.parametrize("has_records", [True, False])
def test_resuming_gives_the_edited_code_to_an_unseen_failure_and_to_queued_tasks(user, has_records):
    write_sweep(user, "ab", then="grep new version", keys="parallel = 1")
    end_a_task_without_a_reconciler(user)
    Path("code/version").write_text("new")
    if not has_records:
        shutil.rmtree("outputs/.results")

    user("up -d --resume")
    user("wait")

    assert (ran(user), best()) == (["a", "a", "b"], ["a-new", "b-new"])


@pytest.mark.parametrize("line", ["apply --yes", "up -d --resume"])
def test_a_row_that_returns_keeps_its_success_from_before_the_last_plain_start(user, line):
    # given that `c` has taken the number of `a`, but not that of `b`
    write_sweep(user, "ab")
    user("up")
    write_sweep(user, "c")
    user("up -d --keep")
    user("wait")
    if line.startswith("up"):
        user.kill()

    write_sweep(user, "abcd")
    said = user(line)

    assert "stale" not in user("wait")
    assert (ran(user), best()) == ([*"abcd"], [f"{x}-old" for x in "abcd"])
    assert "earlier results are kept for 2 added tasks" in said


def test_resuming_repeats_no_later_step_for_a_job_that_has_succeeded_unseen(user):
    # given a finished sweep whose first step was restarted, and has ended without a reconciler
    hold, began = user.folder / "hold", user.folder / "began"
    write_sweep(user, "a", keys="after = ['first']")
    with open("cluster.toml", "a") as file:
        file.write("[groups.first]\nrestart = 'never'\n")
        file.write(f"command = 'while [ -e {hold} ]; do touch {began}; sleep 0.05; done'")
    user("up -d --keep")
    user("wait")
    hold.touch()
    user("restart first")
    until(began.exists)
    user.kill()
    hold.unlink()
    until(noted_exits)

    planned, said = user("plan --resume"), user("up -d --resume")
    user("wait")

    assert ran(user) == ["a"]
    assert "would run 1 of" in planned and "runs 1 of" in said


@pytest.mark.parametrize(
    ("start", "remove", "add"),
    [
        ("up", "up -d --keep", "apply --yes"),
        ("up", "up -d --keep", "up -d --resume"),
        ("up -d --keep", "apply --yes", "apply --yes"),
    ],
)
def test_a_whole_sweep_that_returns_keeps_its_successes(user, start, remove, add):
    write_sweep(user, "ab")
    user(start)
    user("wait")
    Path("cluster.toml").write_text("name = 'job'\n[groups.o]\nrestart = 'never'\ncommand = 'true'")
    user(remove)
    user("wait")
    if add.startswith("up"):
        user.kill()

    write_sweep(user, "bc")
    user(add)

    assert "stale" not in user("wait")
    assert (ran(user), best()) == ([*"abc"], ["b-old", "c-old"])
    user("down")
    user("up --resume")
    assert ran(user) == [*"abc"]


def kill_and_rename_during_the_second_task(user, keys):
    """Leave the task `a` collected, and `b` running for as long as the file `hold` exists."""
    Path("vars").write_text("SIZE=1")
    Path("cluster.toml").write_text(
        "name = 'job'\n[groups.t]\nrestart = 'never'\noutputs = ['out']\nenv_file = 'vars'\n"
        f"inputs.data = 'data'\nmatrix.x = ['a', 'b']\nparallel = 1\n{keys}\n"
        f"command = 'echo $x >> {user.folder}/ran; while [ $x = b -a -e {user.folder}/hold ]; "
        "do sleep 0.05; done; echo $x-$(cat data) > out'\n"
    )
    (user.folder / "hold").touch()
    user("up -d")
    until(lambda: ran(user) == ["a", "b"])
    user.kill()
    (user.folder / "project").rename(user.folder / "renamed")


@pytest.mark.parametrize("keys", ["workdir = '.'", "copy = 'code'"])
def test_a_running_job_goes_on_with_its_files_after_the_project_is_renamed(user, keys):
    kill_and_rename_during_the_second_task(user, keys)

    user("up -d -r job cluster.toml")
    until(lambda: user.json("status")["nodes"][1]["state"] == "running")
    (user.folder / "hold").unlink()
    user("wait")

    assert (ran(user), Path("outputs/t-1/out").read_text()) == (["a", "b"], "b-data\n")


@pytest.mark.parametrize("lines", [["up -d -r job", "wait"], ["down -r job", "up --resume"]])
def test_a_success_after_a_rename_of_the_project_is_collected_into_the_new_folder(user, lines):
    kill_and_rename_during_the_second_task(user, "workdir = '.'")
    (user.folder / "hold").unlink()
    until(noted_exits)

    for line in lines:
        user(line)

    assert not (user.folder / "project").exists()
    assert (ran(user), Path("outputs/t-1/out").read_text()) == (["a", "b"], "b-data\n")


def test_down_in_a_renamed_project_keeps_a_success_from_before_any_outputs_folder_existed(user):
    write_sweep(user, "a", keys="workdir = '.'")
    Path("cluster.toml").write_text(Path("cluster.toml").read_text().replace("copy = 'code'", ""))
    Path("version").write_text("old")
    end_a_task_without_a_reconciler(user)
    (user.folder / "project").rename(user.folder / "renamed")

    assert "`up -d -r job" in user("status", code=2)
    refusal = user("up --resume", code=2)
    user("down -r job")
    user("up --resume")

    assert refusal.index("`up -d") < refusal.index("`down")
    assert (ran(user), best()) == (["a"], ["a-old"])
    assert not (user.folder / "project").exists()


def end_and_wait_a_month(user):
    user("down -r job")
    [ended] = ended_runs()
    stamp, _, name = ended.path.name.partition(".")
    ended.path.rename(ended.path.with_name(f"{int(stamp) - 30 * 86400 * 10**9}.{name}"))
    assert f"has fetched outputs to {user.folder}/project/outputs" in user("results")


def kill_and_take_over(user):
    assert "unknown" not in user("results")
    user.kill(name="job")
    user("up -d -r job")
    user("down")


def end_and_fill_the_archive(user):
    user("down -r job")
    with patch.object(archiving, "RUNS_MAX", 1), chdir(user.folder):
        user("run -- true")


def end_and_start_anew(user):
    user("down -r job")
    user("up")
    assert ran(user) == ["a", "a"]
    (user.folder / "ran").write_text("a\n")


@pytest.mark.parametrize(
    "end", [end_and_wait_a_month, kill_and_take_over, end_and_fill_the_archive, end_and_start_anew]
)
def test_what_a_live_run_has_fetched_to_its_old_path_is_brought_to_the_renamed_project(user, end):
    write_sweep(user, "a")
    shape = Path("cluster.toml").read_text().replace("inputs.data = 'data'", "")
    Path("cluster.toml").write_text(shape)
    (user.folder / "hold").touch()
    user("up -d --keep")
    until(lambda: ran(user))
    (user.folder / "project").rename(user.folder / "renamed")
    (user.folder / "hold").unlink()
    user("wait -r job")

    end(user)
    user("up --resume")

    assert "renamed as it ran" not in user("results")
    shutil.rmtree(user.folder / "project")
    assert "stale" not in user("status")
    assert (ran(user), best()) == (["a"], ["a-old"])

"""Undoing an edit that made the jobs fail at once, on real local nodes."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.process

GOOD = "echo model > out/model"
TYPO = "if ("


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project/code").mkdir(parents=True)
    monkeypatch.chdir("project")
    write_shape(user)
    write_script(GOOD)


def write_shape(user, program="sh", keys="restart = 'never'"):
    Path("cluster.toml").write_text(
        f"name = 'job'\n[groups.t]\ncopy = 'code'\noutputs = ['out']\nmatrix.x = [1, 2]\n{keys}\n"
        f"command = 'mkdir -p out; {program} train.sh && echo $x >> {user.folder}/done'\n"
        "[groups.best]\nrestart = 'never'\nafter = ['t']\noutputs = ['all']\n"
        f"command = 'cat outputs/t-*/out/model > all && echo best >> {user.folder}/done'\n"
    )


def write_script(text):
    Path("code/train.sh").write_text(text)


def planned(user):
    return [job["node"] for job in user.json("plan --stale")["jobs"] if job["runs"]]


def assert_all_results_return(user):
    said = user("up --stale")

    assert "earlier results" in said and "t-0, t-1" in said and "--rerun JOB" in said
    assert sorted((user.folder / "done").read_text().split()) == ["1", "2", "best"]
    assert Path("outputs/t-0/out/model").read_text() == "model\n"
    rows = user.json("results")["rows"]
    assert [(row["state"], row["note"]) for row in rows] == [("succeeded", None)] * 2
    assert rows[0]["folder"] == str(Path("outputs/t-0").absolute())


def test_undoing_a_syntax_error_repeats_nothing_even_after_retries(user):
    write_shape(user, keys="retries = 1")
    user("up")
    write_script(TYPO)
    user("up --stale", code=5)
    assert len(planned(user)) == 3

    write_script(GOOD)

    assert_all_results_return(user)


def test_undoing_a_typo_that_was_applied_to_a_live_run_repeats_nothing(user):
    user("up -d --keep")
    user("wait")
    write_shape(user, program="no-such-shell")
    user("apply --yes")
    assert "use `down` and then `up -d --stale`" in user("wait", code=5)
    user("down")

    write_shape(user)

    assert_all_results_return(user)


def test_wait_suggests_the_flag_that_restores_results(user):
    user("up")
    write_script(TYPO)
    user("up -d --stale")

    said = user("wait", code=5)

    assert "`up -d --stale`" in said and "--resume" not in said


def kill_a_failed_run_and_undo_its_edit(user):
    write_script(TYPO)
    user("up -d --keep --stale")
    user("wait", code=5)
    user.kill()
    write_script(GOOD)


def test_undoing_the_edit_of_a_killed_run_repeats_nothing(user):
    user("up")

    kill_a_failed_run_and_undo_its_edit(user)

    assert planned(user) == []
    assert_all_results_return(user)


def test_plan_says_how_to_restore_the_results_of_a_killed_run_with_a_service(user):
    user("up")
    with Path("cluster.toml").open("a") as file:
        file.write("[groups.web]\ncommand = 'sleep 600'\n")

    kill_a_failed_run_and_undo_its_edit(user)

    assert "to keep them, end the run with `down`" in user("plan --stale")
    user("down")
    assert planned(user) == []


def test_only_the_job_that_wrote_a_file_loses_its_success(user):
    user("up")
    write_script("[ $x = 1 ] && touch out/half; exit 1")
    user("up --stale", code=5)

    write_script(GOOD)

    assert sorted(planned(user)) == ["best-0", "t-0"]


@pytest.mark.parametrize("end", ["down", "kill"])
def test_only_the_job_that_was_chosen_to_run_again_loses_its_success(user, end):
    user("up -d --keep")
    user("wait")
    user.kill() if end == "kill" else user("down")
    write_script(TYPO)
    user("up -d --keep --stale --rerun x=1")
    user("wait", code=5)
    user("down")

    write_script(GOOD)

    assert sorted(planned(user)) == ["best-0", "t-0"]


@pytest.mark.parametrize(("flag", "code"), [("--resume", 0), ("--stale", 5)])
def test_a_restarted_job_loses_its_success(user, flag, code):
    user("up -d --keep")
    user("wait")
    user.kill()
    write_script(TYPO)
    user(f"up -d --keep {flag}")
    user("wait", code=code)
    user("restart t-0")
    user("wait", code=5)
    user("down")

    write_script(GOOD)

    assert sorted(planned(user)) == ["best-0", "t-0"]


def test_a_try_that_empties_its_output_folder_does_not_lose_the_saved_work(user):
    write_script("echo saved > out/model; exit 1")
    user("up", code=5)
    write_script("rm out/model; exit 1")
    user("up --resume", code=5)

    write_script("echo continued >> out/model")
    user("up --resume")

    assert Path("outputs/t-0/out/model").read_text() == "saved\ncontinued\n"

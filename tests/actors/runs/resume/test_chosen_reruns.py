"""`up --rerun`, which repeats chosen jobs and the steps after them, on real local nodes."""

import re
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, RequestRefused, StartFailed, up
from tests.kits.ports import free_port
from tests.kits.waiting import until

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def _in_a_project(user, monkeypatch):
    Path("project/code").mkdir(parents=True)
    monkeypatch.chdir("project")
    for step in "train", "eval", "report":
        Path(f"code/{step}.sh").write_text("echo old > out")
    (user.folder / "ran").touch()
    write_steps(user)


def write_steps(user, keys="", rates=(0.1, 0.2)):
    """Write three steps that share their code.  Each waits for as long as `hold-STEP` exists."""
    steps = {
        "train": f"matrix.lr = {[*rates]}",
        "eval": "after = ['train']",
        "report": "after = ['eval']",
    }
    groups = (
        f"[groups.{name}]\nrestart = 'never'\noutputs = ['out']\ncopy = 'code'\n{own}\n{keys}\n"
        f"command = 'echo {name}${{lr:-}} >> {user.folder}/ran; "
        f"while [ -e {user.folder}/hold-{name} ]; do sleep 0.05; done; sh {name}.sh'\n"
        for name, own in steps.items()
    )
    Path("cluster.toml").write_text("name = 'job'\n" + "".join(groups))


def ran(user):
    """Return the jobs that have started since the last call."""
    witness = user.folder / "ran"
    names = witness.read_text().split()
    witness.write_text("")
    return sorted(names)


def has_started(user, name):
    return name in (user.folder / "ran").read_text().split()


def planned(user, options):
    return [job["node"] for job in user.json(f"plan {options}")["jobs"] if job["runs"]]


def test_an_edited_evaluation_runs_again_without_the_trainings_and_is_marked(user):
    # given trainings that are stale only because they share their code with the evaluation
    user("up")
    ran(user)
    Path("code/eval.sh").write_text("echo new > out")

    # when the user asks how to repeat it, then both answers name the option
    assert "only to eval, `up --rerun eval` runs 2 jobs" in user("plan --stale")
    assert "`up --rerun eval` runs those jobs" in user("restart eval", code=2)
    assert "--rerun" not in user("restart nobody", code=2)
    assert planned(user, "--rerun eval") == ["eval-0", "report-0"]
    assert len(planned(user, "--rerun report --stale")) == 4

    said = user("up --rerun eval")

    assert "--rerun eval runs 2 of 4 jobs" in said
    assert ran(user) == ["eval", "report"]
    assert "4 stale (eval.sh has changed): eval-0, report-0, train-0, train-1;" in said
    assert Path("outputs/eval-0/out").read_text() == "new\n"
    assert [old.read_text() for old in Path("outputs/earlier").rglob("eval-0*/out")] == ["old\n"]
    assert "runs 0 of 4 jobs" in user("up --resume")


def test_words_are_read_as_for_cancel_and_a_wrong_one_starts_nothing(user):
    assert "so --rerun eval runs all jobs" in user("up --rerun eval")
    ran(user)
    write_steps(user, rates=[0.2])

    assert planned(user, "--rerun train-1") == ["train-1", "eval-0", "report-0"]
    assert "there is no job 'train-0'" in user("up --rerun train-0", code=2)
    assert "available values: 0.2" in user("up -d --rerun lr=0.1", code=2)
    assert "pass it in a separate command" in user("plan --rerun eval --rerun lr=0.2", code=2)
    assert "--rerun with --failed" in user("up --failed --rerun eval", code=2)
    assert "--rerun with --service" in user("up --service --rerun eval", code=2)
    assert ran(user) == []


def test_a_rerun_that_is_ended_early_is_finished_by_resuming(user):
    # given a rerun of current results, which has not got to its later steps
    user("up")
    ran(user)
    (user.folder / "hold-train").touch()
    user("up -d --rerun lr=0.10")
    until(lambda: has_started(user, "train0.1"))
    assert "`restart eval` repeats jobs now" in user("up -d --rerun eval", code=2)
    with pytest.raises(RequestRefused, match="the run is still up"):
        up(rerun="eval")

    # when it is ended, then no old result takes the place of a new one
    user("down")
    (user.folder / "hold-train").unlink()
    ran(user)
    user("up --resume")

    assert ran(user) == ["eval", "report", "train0.1"]


def test_a_new_reconciler_goes_on_with_a_rerun_and_repeats_only_what_it_is_told(user):
    # given a rerun that has finished its first step
    user("up")
    ran(user)
    (user.folder / "hold-report").touch()
    up(rerun=["eval"])
    until(lambda: has_started(user, "report"))
    assert ran(user) == ["eval", "report"]

    # when its reconciler is replaced, and then killed and taken over
    user("restart --reconciler")
    user.kill()
    user("up -d --resume")
    assert ran(user) == []

    # and when a takeover itself names a job
    user.kill()
    user("up -d --rerun train-1")
    (user.folder / "hold-report").unlink()
    until(lambda: has_started(user, "report"))

    assert "stale" not in user("wait")
    assert ran(user) == ["eval", "report", "train0.2"]


def test_a_job_gets_no_checkpoint_back_and_a_cancelled_one_stays_out(user):
    Path("code/eval.sh").write_text(f"echo step >> out; test -e {user.folder}/fixed")
    write_steps(user, "checkpoints = ['out']", rates=[0.1])
    user("up", code=5)
    user("cancel report")
    (user.folder / "fixed").touch()
    ran(user)

    assert "are cancelled; use `start JOB` to undo" in user("up --rerun report", code=2)
    with Cluster.from_file("cluster.toml", rerun="eval") as cluster:
        cluster.wait_finished(60)

    assert ran(user) == ["eval"]
    assert Path("outputs/eval-0/out").read_text() == "step\n"


def test_a_program_whose_start_is_refused_can_listen_on_the_same_port_again(user):
    shape = Path("cluster.toml")
    shape.write_text(f"swarm.listen = '127.0.0.1:{free_port()}'\n{shape.read_text()}")
    with pytest.raises(StartFailed, match="there is no job") as _kept_alive:
        Cluster.from_file(shape, store=user.folder / "store.json", rerun="typo")

    with Cluster.from_file(shape, store=user.folder / "store.json") as cluster:
        cluster.wait_finished(60)

    assert ran(user) == ["eval", "report", "train0.1", "train0.2"]


def fail_one_training():
    """Let both trainings write a wrong output, and one of them fail afterwards."""
    Path("code/train.sh").write_text("echo wrong >> out; test $lr = 0.1")


def test_a_failed_job_that_left_files_is_told_how_to_start_without_them(user):
    # given a training that leaves a wrong file and fails
    fail_one_training()

    # then the advice names the command that starts without that file
    for said in user("up", code=5), user("wait", code=5):
        assert "train-1 left files" in said and "`up --rerun train-1`" in said

    # when the user fixes the code and resumes anyway, then the warning names that command too
    Path("code/train.sh").write_text("echo right >> out")
    assert "end this run and use --rerun train-1, or --stale" in user("up --resume")

    # and the command gives a right result
    user("up --rerun train-1")
    assert Path("outputs/train-1/out").read_text() == "right\n"


def test_a_run_that_is_still_up_must_end_before_a_job_starts_without_its_files(user):
    # given a run that stays up after a training has left a wrong file and failed
    fail_one_training()
    user("up -d --keep")

    # then the advice has both commands
    until(lambda: "use `down` and then `up -d --rerun train-1`" in user("wait", code=5))


@pytest.mark.parametrize("flag", ["--resume", "--rerun train-1"])
def test_the_hint_for_an_edited_evaluation_survives_an_earlier_fix_of_the_training(user, flag):
    # given a sweep that was finished after a fix, so that the older training is stale
    fail_one_training()
    user("up", code=5)
    Path("code/train.sh").write_text("echo right >> out")
    user(f"up {flag}")
    assert "if the edit matters" not in user("plan --stale")

    # when only the evaluation is edited
    Path("code/eval.sh").write_text("echo new > out")

    # then the plan still offers to keep the trainings
    assert "only to eval, `up --rerun eval` runs 2 jobs" in user("plan --stale")

    # but not once the training is edited again
    Path("code/train.sh").write_text("echo other > out")
    assert "if the edit matters" not in user("plan --stale")


@pytest.mark.parametrize(
    ("keys", "script"), [("", "false"), ("workdir = 'code'", "touch out; false")]
)
def test_rerun_is_not_suggested_if_it_would_remove_no_files(user, keys, script):
    Path("cluster.toml").write_text(
        f"[groups.t]\nrestart = 'never'\noutputs = ['out']\ncommand = '{script}'\n{keys}"
    )

    assert "--rerun" not in user("up", code=5)


def test_a_task_that_fails_on_its_restored_output_is_told_how_to_start_without_it(user):
    def write(rows):
        Path("cluster.toml").write_text(
            f"[groups.t]\nmatrix = {{ n = {rows} }}\nrestart = 'never'\noutputs = ['saved']\n"
            f"command = 'test ! -e saved && echo > saved && test -e {user.folder}/ok$n'"
        )

    # given two tasks that have saved their output and then failed
    write([0, 1, 2])
    (user.folder / "ok0").touch()
    assert "earlier try" not in user("up", code=5)

    # when the user fixes one task, removes the other rows, and resumes
    (user.folder / "ok1").touch()
    write([1])
    reports = user("up --resume", code=5), user("wait", code=5)

    # then the reports leave out the removed rows, and give a command that works
    for said in reports:
        assert not re.search(r"(?m)\bt-[02]\b.*(no longer|stopped$)", said)
        assert "t-1 began with files from an earlier try" in said and "`up --rerun t-1`" in said
    user("up --rerun t-1")

"""What a second run of the same jobs keeps, repeats and refuses."""

import shutil
from pathlib import Path

from tests.control.test_jobs import starts, write_jobs
from tests.ssh.hosts import Lab

NEVER = 'restart = "never"\n'
BEST = """
[groups.best]
after = ["task"]
restart = "never"
outputs = ["all"]
command = "cat outputs/task-*/score > all"
"""


def test_a_job_continues_from_its_fetched_checkpoints_only_with_failed(user):
    # given a job that has saved a step, and then failed
    line = "echo step >> saved; test -e {here}/fixed"
    write_jobs(user, line, NEVER + 'outputs = ["saved"]')
    user("up", code=5)
    Path("fixed").touch()

    # when it is continued, then it finds its checkpoint
    user("up --failed")
    assert Path("outputs/task-0/saved").read_text() == "step\nstep\n"

    # but a new run starts over
    user("up")
    assert Path("outputs/task-0/saved").read_text() == "step\n"


def test_a_command_on_ssh_hosts_continues_from_its_outputs(user, monkeypatch):
    with Lab(user.folder / "lab") as lab:
        # given two hosts in the user's SSH configuration, and a job that fails on them
        hosts = ",".join(lab.host().name for _ in range(2))
        monkeypatch.setenv("HOME", str(user.folder))
        Path(".ssh").mkdir()
        shutil.copy(lab.config, ".ssh/config")
        Path("project").mkdir()
        monkeypatch.chdir("project")
        Path("train").write_text("echo first >> saved; exit 1")
        run = f"run --name a -n 2 --hosts {hosts} --outputs saved"
        user(f"{run} -- sh train", code=5)

        # when the code is corrected and continued, then each node finds its checkpoint
        Path("train").write_text("echo $RANK >> saved")
        user(f"{run} --failed --together -- sh train")

    saved = [Path(f"outputs/job-{n}/saved").read_text().split() for n in (0, 1)]
    assert saved == [["first", "0"], ["first", "1"]]


def test_a_grown_sweep_repeats_its_last_step_and_keeps_the_logs(user):
    line, more = "echo $CLUSTER_RECONCILER_INDEX | tee score", NEVER + 'outputs = ["score"]' + BEST
    write_jobs(user, line, more)
    user("up")

    write_jobs(user, line, more, count=2)
    user("up --failed")

    assert starts() == ["task-0", "task-1"]
    assert Path("outputs/best-0/all").read_text() == "0\n1\n"
    assert user("logs task-0") == "0\n"

    # and a step is not started without its inputs
    shutil.rmtree("outputs/task-0")
    write_jobs(user, line, more, count=3)
    assert "best needs the outputs of task-0" in user("up --failed", code=2)
    assert starts() == ["task-0", "task-1"]


def test_a_command_is_continued_only_with_its_count(user):
    user("run --name a -n 2 -- false", code=5)

    assert "the earlier run had -n 2" in user("run --name a --failed -- true", code=2)


def test_a_mistyped_output_does_not_cost_the_result(user):
    write_jobs(user, "echo weights > model.pt", NEVER + 'outputs = ["modle.pt"]')

    kept = user("up").partition("working folder is kept as ")[2].partition(";")[0]

    assert Path(kept, "model.pt").read_text() == "weights\n"


def test_a_workdir_does_not_fetch_its_earlier_outputs(user):
    line = "mkdir -p outputs/checkpoint-5; echo $$ | tee r.txt > outputs/checkpoint-5/own.txt"
    write_jobs(user, line, NEVER + 'workdir = "."\noutputs = ["**/*.txt"]')

    user("up")
    user("up")

    fetched = sorted(map(str, Path("outputs/task-0").rglob("*.txt")))
    assert fetched == ["outputs/task-0/outputs/checkpoint-5/own.txt", "outputs/task-0/r.txt"]

"""What a second run of the same jobs keeps, repeats and refuses."""

import shutil
from pathlib import Path

from tests.control.test_jobs import starts, write_jobs

NEVER = 'restart = "never"\n'
BEST = """
[groups.best]
after = ["task"]
restart = "never"
outputs = ["all"]
command = "cat outputs/task-*/score > all"
"""


def test_a_gang_continues_from_its_fetched_checkpoints_only_with_failed(user):
    # given a gang that has saved a step, and then failed
    line = "echo step >> saved; test -e {here}/fixed"
    write_jobs(user, line, NEVER + 'together = true\noutputs = ["saved"]')
    user("up", code=5)
    Path("fixed").touch()

    # when it is continued, then it finds its checkpoint
    user("up --failed")
    assert Path("outputs/task-0/saved").read_text() == "step\nstep\n"

    # but a new run starts over
    user("up")
    assert Path("outputs/task-0/saved").read_text() == "step\n"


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

"""A user watches and ranks the trials of a program that only prints its numbers."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, all_results, connect
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.control.jobs import noted_exits, starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SWEEP = r"""
name = "sweep"
unattended = "finish"
[groups.trial]
matrix = { lr = [7, 5] }
command = '''
echo $lr >> HERE/witness; echo "step 0: val loss 9"; echo "step 10: val loss 0.$lr"
printf 'step,acc\n1,0.25\n' > m.csv
until [ -e HERE/go ]; do sleep 0.05; done
echo "step 20: val loss $lr"; echo 2,0.75 >> m.csv'''
restart = "on-failure"
scalars = { step = "step {}:", loss = "val loss {}" }
"""


def write_sweep(text=SWEEP):
    Path("cluster.toml").write_text(text.replace("HERE", os.getcwd()))


def cells(column):
    return [row.get(column) for row in connect().results().rows]


def test_numbers_show_while_trials_run_and_are_complete_after_a_night_without_a_reconciler(user):
    write_sweep(SWEEP.replace("val loss {}", "vall {}"))
    user("up -d")
    until(lambda: cells("step") == [10, 10])
    assert 'no line matches loss = "vall {}" so far' in user("results --sort loss.min")
    write_sweep(SWEEP)
    user("apply -y")
    assert cells("loss") == [0.7, 0.5]

    os.kill(connect().status().run.pid, signal.SIGKILL)
    Path("go").touch()
    until(lambda: noted_exits() == 2)
    assert cells("loss") == [0.7, 0.5]
    assert all(age > 0 for age in cells("age"))
    assert user("results").count("newer metrics need a running reconciler") == 2
    assert "loss" in user("wait")

    assert (cells("loss"), cells("note"), starts()) == ([7, 5], [None, None], ["5", "7"])
    assert "age" not in connect().results().columns
    shutil.rmtree(ended_runs()[0].path)
    curve = connect().series("trial-1")[0].series["loss"]
    assert (curve.steps, curve.values) == ((0, 10, 20), (9, 0.5, 5))
    assert [row["loss.min"] for row in all_results(sort="loss.min").rows] == [0.5, 0.7]


def test_a_pattern_mended_after_the_run_gives_numbers_from_the_kept_logs(user):
    sweep = SWEEP + 'outputs = ["m.csv"]'
    write_sweep(sweep.replace("val loss {}", "vall {}"))
    Path("go").touch()
    assert 'no line matches loss = "vall {}"' in user("up")
    shutil.rmtree(ended_runs()[0].path)

    write_sweep(sweep)

    assert (cells("loss"), cells("note")) == ([7, 5], [None, None])
    assert [row["loss"] for row in all_results().rows] == [7, 5]
    shutil.rmtree("outputs/.results/logs")
    assert (cells("step"), cells("loss")) == ([20, 20], [None, None])
    assert "its log was not kept" in cells("note")[0]


@pytest.mark.parametrize("code", ["copy", "workdir"])
def test_a_sweep_without_outputs_outlasts_the_state_directory(user, tmp_path, monkeypatch, code):
    # given a finished sweep, whose records were committed
    def commit():
        git = "git init -q; git add -Af; git -c user.name=a -c user.email=a@b commit -qm all"
        subprocess.run(git, shell=True, check=True)

    sweep = SWEEP.replace("HERE", os.getcwd()).replace("m.csv", "/dev/null") + f'{code} = "."'
    Path("go").touch()
    witness = Path("witness").absolute()
    (tmp_path / "lab").mkdir()
    monkeypatch.chdir(tmp_path / "lab")
    write_sweep(sweep)
    commit()
    user("up")
    assert cells("note") == [None, None]
    commit()

    # when the state directory is lost, and the project moves
    shutil.rmtree(default_state_dir())
    monkeypatch.chdir(Path.cwd().rename(tmp_path / "moved"))

    # then its results are current, and only a new row runs
    assert (cells("loss"), cells("note")) == ([7, 5], [None, None])
    write_sweep(sweep.replace("7, 5", "7, 5, 3"))
    user("up --stale")
    assert sorted(witness.read_text().split()) == ["3", "5", "7"]
    assert (cells("loss"), cells("note")) == ([7, 5, 3], [None] * 3)
    assert connect().series("trial-1")[0].series["loss"].values == (9, 0.5, 5)


def test_a_project_that_cannot_take_the_records_still_has_its_results(user):
    write_sweep()
    Path("go").touch()
    Path(".cluster-results").touch()

    assert user("up").count("the records cannot be copied to") == 1
    assert "warning" not in user("results")

    shutil.rmtree(ended_runs()[0].path)
    assert cells("loss") == [7, 5]


def test_a_resumed_trial_keeps_its_own_numbers_when_its_node_is_renumbered(user):
    Path("go").touch()
    for values, command in ("7, 5", "up"), ("3", "up"), ("3, 7, 5, 4", "up --resume"):
        write_sweep(SWEEP.replace("7, 5", values))
        user(command)

    assert starts() == ["3", "4", "5", "7"]
    assert cells("loss") == [*map(int, cells("lr"))]
    for folder in ended_runs():
        shutil.rmtree(folder.path)
    assert cells("loss") == [*map(int, cells("lr"))]


def test_summary_files_show_while_trials_run_and_stopped_trials_keep_their_numbers(user):
    write_sweep(SWEEP + 'summary = "m.csv"')
    user("up -d")

    until(lambda: (cells("acc"), cells("loss")) == ([0.25, 0.25], [0.7, 0.5]))
    user("stop trial-0")

    assert (cells("acc"), cells("loss")) == ([0.25, 0.25], [0.7, 0.5])
    assert [age is None for age in cells("age")] == [True, False]
    user("down")
    assert [row["loss"] for row in all_results().rows] == cells("loss") == [0.7, 0.5]
    assert [row["duration"] for row in all_results().rows] == cells("duration") != [None, None]


def test_a_python_program_that_never_flushes_shows_its_numbers_while_it_runs(user, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    Path("train.py").write_text("import signal; print('loss=3'); signal.pause()")

    user("run -d --name py --scalars loss={} -- python3 train.py")

    until(lambda: connect("py").results().rows[0]["loss"] == 3)


def test_run_prints_the_numbers_in_its_last_table(user):
    Path("train.sh").write_text("echo 7 loss=1.25e2 >&2")

    assert " 125 " in user("run --scalars loss={} -- sh train.sh")


@pytest.mark.usefixtures("user")
def test_a_served_cluster_has_the_numbers_of_a_retried_jobs_last_try():
    command = "if mkdir once; then echo step 1 loss 1; exit 1; fi; echo step 1 loss 2"
    scalars = {"step": "step {}", "loss": "loss {}"}
    group = Group("trial", command=command, restart="on-failure", scalars=scalars)

    with Cluster.start(
        ClusterShape(groups=(group,)), providers=[ProcessProvider()], serve="own"
    ) as cluster:
        cluster.wait_finished()
        [job] = connect("own").series()

    assert (job.series["loss"].min, job.age) == (2, None)


@pytest.mark.parametrize(("values", "command"), [("3", "up"), ("7, 5, 3", "up --resume")])
def test_a_corrected_pattern_still_holds_for_old_trials_after_the_next_run(user, values, command):
    Path("go").touch()
    write_sweep(SWEEP.replace("val loss {}", "step {}"))
    user("up")

    write_sweep(SWEEP.replace("7, 5", values))
    user(command)

    assert [row["loss"] for row in all_results().rows] == [7, 5, 3]
    ranking = "results --sort loss.min --columns loss"
    assert "loss.min" in user(ranking)
    assert "loss.min" not in user(f"{ranking} --csv")


def test_trials_with_an_older_command_are_marked_and_keep_their_numbers(user):
    write_sweep()
    user("up -d")
    until(lambda: cells("loss") == [0.7, 0.5])

    write_sweep(SWEEP.replace("val loss ", "valid="))
    user("apply --no-restart -y")

    until(lambda: cells("loss") == [0.7, 0.5])
    assert user("results").count("runs with an older command") == 2
    assert "would restart trial-0" in user("status")
    user("cancel lr=7")
    user("down")
    assert user("results --all").count("ran with an older command") == 2
    user("up -d --resume")
    assert "ran with an older command" in cells("note")[0]


FOLDS = r"""
[groups.first]
setup = "true"
command = 'printf "epoch,loss\n0,0.5\n1,0.2\n0,0.6\n1,0.4\n" > m.csv'
restart = "on-failure"
summary = "m.csv"

[groups.retried]
command = '''
[ -e m.csv ] || { printf "epoch,loss\n0,0.5\n1,0.2\n" > m.csv; exit 1; }
printf "0,0.6\n1,0.4\n" >> m.csv'''
restart = "on-failure"
summary = "m.csv"
"""


def test_all_folds_of_a_first_try_count_but_the_rows_that_a_retry_finds_do_not(user):
    write_sweep(FOLDS)

    user("up")

    first, retried = all_results(sort="loss.min").rows
    assert (first["node"], first["loss.min"], first["note"]) == ("first-0", 0.2, None)
    assert (retried["loss.min"], "starts over" in retried["note"]) == (0.4, True)
    assert [row["loss.min"] for row in connect().results(sort="loss.min").rows] == [0.2, 0.4]


@pytest.mark.parametrize("summary", ["m.csv", "m*.csv"])
def test_all_folds_count_in_a_workdir_unless_the_file_was_there_before(user, summary):
    Path("rows").write_text("epoch,loss\n0,0.5\n1,0.2\n0,0.6\n1,0.4\n")
    job = "[groups.t]\ncommand = 'cat rows >> m.csv'\nrestart = 'never'\nworkdir = '.'\n"
    write_sweep(f"{job}summary = '{summary}'")

    user("up -d --keep")
    user("wait")

    assert connect().series()[0].series["loss"].min == 0.2
    user("down")
    assert all_results(sort="loss.min").rows[0]["loss.min"] == 0.2

    Path("rows").write_text("0,0.9\n1,0.8\n")
    user("up")

    assert connect().results(sort="loss.min").rows[0]["loss.min"] == 0.8
    assert connect().series()[0].series["loss"].min == 0.8

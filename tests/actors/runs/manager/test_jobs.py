"""Jobs on the command line, from the file to the results."""

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, connect, load_shape
from cluster_reconciler.actors.runs.control.errors import RunFailed
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, generated_shapes_dir
from tests.kits.cli.timeouts import command_line_after
from tests.kits.control.jobs import SERVICE, spawn, starts, write_jobs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.process

TRAINING = f"""
name = "train"
retry = {{ initial_delay = "20ms" }}

[groups.rank]
count = 3
copy = "."
setup = "ln -s {shlex.quote(sys.executable)} python"
command = "./python -IS train.py"
restart = "on-failure"
together = true
outputs = ["model.pt"]
"""
TRAIN = """
import os, sys
rank, life = os.environ["RANK"], os.environ["CLUSTER_RECONCILER_TRY"]
print("try", life, flush=True)
if (rank, life) == ("1", "1"):
    sys.exit("out of memory")
with open("model.pt", "w") as model:
    model.write(f"{rank} of {os.environ['WORLD_SIZE']}")
"""


def rows(text):
    return [line.split() for line in text.splitlines()]


@pytest.mark.smoke
def test_results_of_a_multi_node_training_job_stay_readable_after_the_run_ends(user, monkeypatch):
    # given a gang of which one rank crashes once
    (project := user.folder / "project").mkdir()
    monkeypatch.chdir(project)
    Path("cluster.toml").write_text(TRAINING)
    Path("train.py").write_text(TRAIN)

    # when it is brought up, then its outputs come home, and nothing is left
    shown = rows(user("up"))
    assert Path("outputs/rank-2/model.pt").read_text() == "2 of 3"
    assert ["rank-1", "succeeded", "0", "outputs/rank-1"] in [r[:3] + r[4:] for r in shown]
    assert user.json("ps")["runs"] == []

    # and the ended run still answers
    assert "3 of 3 jobs succeeded" in user("wait")
    status = user.json("status")
    assert (status["run"]["state"], status["finished"]) == ("ended", True)
    assert "outputs/rank-1" in user("status rank-1")
    assert user("logs rank-1") == "try 2\n"
    assert user("logs rank-1 --previous") == "try 1\nout of memory\n"
    assert "fetched 1 file" in user("events")


@pytest.mark.smoke
def test_up_with_the_failed_flag_reruns_only_jobs_that_have_not_succeeded(user):
    # given a sweep in which task N needs N fixes, and a step after it
    command = "echo 1 > out; [ $CLUSTER_RECONCILER_INDEX -le $(cat {here}/fixes) ] || exit 3"
    merge = '[groups.merge]\ncommand = "true"\nrestart = "never"\nafter = "task"'
    write_jobs(user, command, f'restart = "never"\noutputs = "out"\n{merge}', count=3)
    Path("fixes").write_text("0")
    assert "no results of an earlier run" in user("up --failed", 2)

    said = user("up --once", 5)
    assert "2 of 4 jobs failed: task-" in said and "`up --resume`" in said
    assert ["merge-0", "skipped", "-", "-", "-"] in rows(said)
    assert "`up --resume`" in user("wait", 5) and "`up --resume`" in user("restart --failed", 2)

    # when the failed ones run again, twice
    Path("fixes").write_text("1")
    assert user.json("up --failed", 5)["failure"].startswith("task-2: exited with code 3")
    Path("fixes").write_text("2")
    results = user.json("up --failed")["results"]

    # then no success was repeated or forgotten
    assert starts() == ["task-0", *["task-1"] * 2, *["task-2"] * 3]
    assert {node["state"] for node in results} == {"succeeded"}
    assert results[1]["outputs"] == str(user.folder / "outputs/task-0")


def test_up_command_with_the_once_flag_exits_0_when_its_only_job_is_scaled_to_zero(user):
    write_jobs(user, "exec sleep 300", 'restart = "never"')
    with spawn("up", "--once") as first:
        user.commands(1)
        connect().scale({"task": 0}, wait=False)

        assert first.wait(DEADLINE_S) == 0


def test_up_with_the_once_flag_waits_through_all_job_retries_unless_a_timeout_is_given(user):
    write_jobs(user, "[ $CLUSTER_RECONCILER_TRY = 7 ]", 'restart = "on-failure"\nretries = 6')
    assert "1 of 1 job succeeded" in user("up --once")

    write_jobs(user, "exec sleep 300", 'restart = "never"')
    assert "not all jobs have ended in time" in user("up --once --timeout 0.3", 4)


@pytest.mark.parametrize("verb", ["up -d", "up --once", "wait"])
def test_a_run_killed_during_its_final_drain_is_finished_without_rerunning_jobs(user, verb):
    # given a reconciler that is killed while a service holds up the last drain
    slow = f"trap 'touch {user.folder}/draining' TERM; touch {user.folder}/up; while :; do sleep 0.02; done"
    command = "until [ -e {here}/up ]; do sleep 0.01; done; exit $CLUSTER_RECONCILER_INDEX"
    write_jobs(user, command, f'restart = "never"\n[groups.web]\ncommand = "{slow}"', count=2)
    with spawn("up") as first:
        until(Path("draining").exists)
        first.kill()

    assert "1 of 2 jobs failed: task-1" in user(verb, 5)
    assert starts() == ["task-0", "task-1"] and user.json("ps")["runs"] == []


def test_up_command_shows_a_finished_runs_unreported_results_instead_of_rerunning_its_jobs(
    user, monkeypatch
):
    # given a run without a name, whose reconciler did not get to its very last step
    Path("cluster.toml").write_text(
        '[groups.task]\nworkdir = "."\nrestart = "never"\ncommand = "echo ran >> witness"'
    )
    with monkeypatch.context() as patch:
        patch.setattr(RunFolder, "mark_results_seen", lambda _: None)
        user("up")

    assert "nothing runs now" in user("up") and starts() == ["ran"]
    assert "nothing runs now" not in user("up") and starts() == ["ran", "ran"]


def test_wait_command_follows_a_background_run_until_its_jobs_finish_and_its_services_stop(user):
    # given a setup that does not end yet
    setup = f'setup = "until [ -e {user.folder}/go ]; do sleep 0.01; done"'
    write_jobs(user, "true", f'restart = "never"\ntime_limit = "3h"\n{setup}\n{SERVICE}')

    # then only `wait` waits for it
    started = user.json("up -d")
    assert [node["state"] for node in started["nodes"]] == ["setup", "running"]
    assert "0/1 succeeded" in user("ps")
    assert "waiting for task-0" in user("wait --timeout 0", 4)

    Path("go").touch()
    assert "1 of 1 job succeeded" in user("wait")
    assert user.json("ps")["runs"] == [] and not user.processes("sleep")


def test_a_long_job_time_limit_raises_the_default_time_that_nodes_survive_without_a_reconciler(
    user,
):
    write_jobs(user, "sleep 300", f'restart = "never"\ntime_limit = "3h"\n{SERVICE}')

    assert user.json("up -d")["run"]["unattended"] == 3 * 3600


def test_up_with_the_failed_flag_on_a_live_run_exits_2_and_suggests_the_restart_command(user):
    write_jobs(user, "sleep 300", 'restart = "never"')
    user("up -d")

    assert "`restart --failed`" in user("up -d --failed", 2)


def test_apply_command_after_a_code_edit_restarts_services_and_failed_jobs_but_not_succeeded_jobs(
    user,
):
    # given a failed and a succeeded job, and services with and without a lifecycle
    Path("app").mkdir()
    Path("app/task.sh").write_text("exit $CLUSTER_RECONCILER_INDEX")
    same = SERVICE.replace("web", "same") + 'copy = "app"\nrestart_on = "same-machine"'
    more = f'restart = "never"\ncopy = "app"\n{SERVICE}copy = "app"\n{same}'
    write_jobs(user, "sh task.sh", more, count=2)
    user("up -d --keep")
    with pytest.raises(RunFailed, match="task-1"):
        connect().wait()
    user("restart --failed")
    assert "`restart --failed`" in user("wait", 5)

    # when the code is corrected, then all but the success get it, once
    Path("app/task.sh").write_text("true")
    assert "nodes with older code: same-0, task-1, web-0" in user("status")
    assert "1 kept, 3 restarted" in user("apply --yes")
    nodes = user.json("wait")["nodes"]
    assert [node["restarts"] for node in nodes if not node["is_job"]] == [1, 1]
    assert starts() == ["task-0", *["task-1"] * 3]
    assert "no changes" in user("apply --dry-run")

    write_jobs(user, "sh ./task.sh", more, count=2)
    assert "! 2 succeeded jobs would run again: task-0, task-1" in user("apply --dry-run")
    user("down")
    assert "2 of 2 jobs succeeded" in user("wait")


def test_a_dry_run_does_not_show_a_partly_finished_gang_scheduled_job_as_succeeded(
    user,
):
    # given a gang of which one member has exited with 0
    command, more = "[ $RANK = 0 ] || exec sleep 300", 'restart = "never"\ntogether = true'
    write_jobs(user, command, more, count=2)
    user("up -d")
    until(lambda: user.json("status")["nodes"][0]["state"] == "finishing")

    # when its command is changed, then no finished work would be lost
    write_jobs(user, f"{command}0", more, count=2)
    plan = user("apply --dry-run")
    assert "task-0" in plan and "succeeded" not in plan
    user("down")


@pytest.mark.parametrize("end", ["Ctrl-C", "kill and down"])
def test_an_interrupted_sweep_fetches_its_outputs_and_resumes_when_started_with_the_failed_flag(
    user, end
):
    wait = "[ $CLUSTER_RECONCILER_INDEX = 0 -o -e {here}/go ] || exec sleep 300"
    write_jobs(user, f"echo 1 > out; {wait}", 'restart = "never"\nparallel = 1\noutputs = "out"', 3)
    with spawn("up", "--unattended=60") as first:
        user.commands(1)
        first.send_signal(signal.SIGINT if end == "Ctrl-C" else signal.SIGKILL)
        said = first.communicate(timeout=DEADLINE_S)[0]

    assert "fetching the outputs" in said if end == "Ctrl-C" else "fetched 1 file" in user("down")
    assert Path("outputs/task-1/out").exists()
    assert "before 2 of its 3 jobs had finished" in user("wait", 5)
    Path("go").touch()
    user("up --failed")
    assert starts() == ["task-0", "task-1", "task-1", "task-2"]


def test_a_machine_with_unfetchable_outputs_is_kept_until_down_command_gets_the_abandon_outputs_flag(
    user,
):
    write_jobs(user, "echo 1 > out; exec sleep 300", 'restart = "never"\noutputs = "out"')
    paused_drain = command_line_after(
        "import os; from cluster_reconciler.actors.runtime import drain_time;"
        f"drain_time.monotonic = lambda: {NEVER_S} * os.path.exists('time-is-up')"
    )
    with spawn(
        "up", f"--drain-timeout={NEVER_S}", program=(sys.executable, *paused_drain)
    ) as first:
        user.commands(1)
        Path("outputs").rename("moved")
        Path("outputs").write_text("a file is in the way")
        first.send_signal(signal.SIGINT)
        try:
            until(lambda: "cannot be fetched" in user("events"), "the fetch fails")
        finally:
            Path("time-is-up").touch()
        said = first.communicate(timeout=DEADLINE_S)[0]
    assert first.returncode == 1 and "`down --abandon-outputs -r job`" in said

    assert "found no machine" in user("gc --yes")
    report = user.json("down --abandon-outputs")

    assert report["drained"] and "task-0: its outputs were not fetched" in report["unfetched"][0]
    [kept] = Path(os.environ["XDG_STATE_HOME"]).glob("*/unfetched/*")
    assert str(kept) in user("events") + user.out


def test_the_cli_can_read_job_results_after_a_python_program_closes_its_cluster(user):
    write_jobs(user, "echo 1 > out", 'restart = "never"\noutputs = "out"')

    with Cluster.from_file("cluster.toml", serve=True) as cluster:
        cluster.wait_finished(DEADLINE_S)

    [node] = user.json("status")["nodes"]
    assert (node["state"], node["outputs"]) == ("succeeded", f"{user.folder}/outputs/task-0")
    user("up")
    assert starts() == ["task-0"] * 2


def test_down_command_exits_2_if_the_python_program_managing_the_run_quit_before_fetching_outputs(
    user,
):
    write_jobs(user, "echo 1 > out; exec sleep 300", 'restart = "never"\noutputs = "out"')
    loaded = load_shape("cluster.toml")
    cluster = Cluster.start(loaded.shape, providers=loaded.make_providers(), serve="job")
    cluster.wait_converged(DEADLINE_S)
    user("status")
    cluster.close(drain=False)

    assert "before it fetched the outputs of task-0" in user("down", 2)
    assert "gc --yes" in user("down --abandon-outputs", 1)


def test_the_run_subcommand_does_not_affect_other_runs(user):
    # given the project's own run, and another `run`
    user("up -d")
    with spawn("run", "--name=other", "sleep", "300") as other:
        until(lambda: len(user.json("ps")["runs"]) == 2 and connect("other").status().started)
        assert user.json("status")["run"]["name"] == "job"
        assert "--name" in user("run --name other true", 2) + user("run --name job true", 2)

        user("run true")

        assert len(user.processes("sleep")) == 2 and other.poll() is None
        user("down other")
        assert other.wait(DEADLINE_S) == 5
    assert not os.listdir(generated_shapes_dir())
    user("down")


def test_run_command_passes_arguments_and_environment_variables_unchanged_to_every_node(user):
    script = 'echo "$RANK/$WORLD_SIZE $PWD $A" "$@"'

    user(f"run -n 2 --together -e A=file:x -- sh -c {shlex.quote(script)} sh '$HOME' '*' -n")

    assert sorted(user.out.splitlines()) == [
        f"job-{rank} | {rank}/2 {user.folder} file:x $HOME * -n" for rank in (0, 1)
    ]
    assert not os.listdir(generated_shapes_dir())


def test_run_command_with_the_failed_flag_repeats_only_the_job_that_failed(user):
    failing = (
        "-n 2 -- sh -c 'echo $CLUSTER_RECONCILER_NODE >> witness; exit $CLUSTER_RECONCILER_INDEX'"
    )
    assert "`--resume`" in user(f"run --name sweep {failing}", 5)

    user(f"run --name sweep --failed {failing}", 5)

    assert starts() == ["job-0", "job-1", "job-1"]
    assert not os.listdir(generated_shapes_dir())


def test_run_command_refuses_the_parallel_flag_combined_with_the_together_flag(user):
    assert "--parallel: a gang" in user("run --together --parallel 1 true", 2)
    assert not list(generated_shapes_dir().glob("*"))

"""With `reconciler = "job"`, Slurm runs the reconciler in short jobs."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from cluster_reconciler.executors.providers.slurm.chain import (
    FAILURES_FILE,
    FAILURES_MAX,
    ReconcilerJobChain,
)
from tests.kits.documents import script
from tests.kits.lab_project import TRAIN, write_lab, write_wheels
from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME, HOST_LOCAL, UID
from tests.kits.schedulers.slurm_cluster import CONFIG
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]
proof = pytest.mark.proof

SLURM = {"hosts": 2}
SECRET = "a-secret-of-alice"
KEY = 'reconciler = "job"\n'
TASKS = """
name = "night"
[groups.t]
provider = "cluster"
count = 3
parallel = 1
env.KEY = "env:TOKEN"
command = 'echo began; until [ -e ~/go ]; do sleep 0.2; done; echo "$MODULE ${#KEY}" >>~/ran'
restart = "never"
"""
RAN = f"cuda {len(SECRET)}\n"


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def up(alice, text=TASKS, keys=""):
    """Start the run from a shell with variables that later shells lack."""
    alice.write(text, KEY + keys)
    alice.run(f"TOKEN={SECRET}", "MODULE=cuda", PROGRAM, "up", "-d")
    until_between_passes(alice)


def folder_of(alice):
    return next(alice.cluster.home.glob(".local/state/*/runs/*"))


def until_between_passes(alice):
    lock = folder_of(alice) / "lock"
    until(lambda: len(lock.read_text().split()) == 1, "the lock names no host")


def passes(alice):
    return sorted((job for job, name in alice.cluster.jobs().items() if "recon" in name), key=int)


def on_other_host(alice, *words):
    user = "setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups"
    shell = "env", "-C", f"{HOME}/project", f"HOME={HOME}", f"SLURM_CONF={CONFIG}"
    return alice.cluster.on_host("n2", *user, *shell, PROGRAM, *words)


def finish(alice):
    (alice.cluster.home / "go").touch()
    until(lambda: not alice.cluster.jobs(), "all jobs have ended", takes_s=30)
    return (alice.cluster.home / "ran").read_text()


def has_secret(alice):
    return alice.run("grep", "-rlsD", "skip", SECRET, HOME, code=None)


def test_the_slurm_guide_runs_its_sweep(alice):
    (alice.own_programs / PROGRAM.name).symlink_to(PROGRAM)

    printed = alice.run(*script("docs/guides/slurm.md", "bash"))

    assert "training with 0.01" in printed and "2 of 2 jobs succeeded" in printed
    assert [file.read_text() for file in alice.folder.glob("outputs/*/model.pt")] == ["weights"] * 2


def test_passes_finish_a_run_with_the_shape_and_environment_of_up(alice):
    # given
    up(alice, keys='reconciler_sbatch = "--partition=small"')
    run = json.loads(alice("status --json"))["run"]
    assert (run["state"], run["scheduled"]) == ("running", True)
    assert alice.run("squeue", "-ho%P %C", "-j", passes(alice)[-1]) == "small 1\n"
    assert not has_secret(alice)

    # when the file is edited, another login node cancels a task, and the next pass is cancelled
    alice.write(TASKS.replace("$MODULE", "edited"), KEY)
    on_other_host(alice, "cancel", "--no-wait", "t-0")
    until_between_passes(alice)
    alice.run("scancel", passes(alice)[0])

    # then
    assert finish(alice) == RAN * 2
    assert [node["state"] for node in alice.nodes()] == ["cancelled", "succeeded", "succeeded"]


def test_a_pass_asks_slurm_four_times_and_its_task_starts_without_a_listing(alice):
    def until_tasks_have_run(count):
        ran = alice.cluster.home / "ran"
        until(lambda: ran.exists() and ran.read_text() == RAN * count, "the task has run")
        busy = "RUNNING,COMPLETING"
        until(lambda: not alice.cluster.jobs(busy), "only queued passes are left")

    # given a first task that has ended, and a pass that waits for the interval
    calls = alice.count_calls()
    (alice.cluster.home / "go").touch()
    up(alice, keys='poll_interval = "1h"')
    until_tasks_have_run(1)
    before = len(calls())

    # when
    alice.cluster.admin("scontrol", "update", f"JobId={passes(alice)[0]}", "StartTime=now")
    until_tasks_have_run(2)

    # then
    made = Counter(calls()[before:])
    made.pop("squeue -h", None)  # Before Slurm 23.02, the task asks for its own end time.
    assert made == {"squeue --me": 3, "scontrol update": 1}


def test_status_names_unapplied_edits_between_passes_and_restart_brings_the_code(alice):
    def differences():
        def between_passes():
            status = json.loads(alice("status --json"))
            return status["run"].get("next_pass") and status

        return until(between_passes, "no pass runs")["differences"]

    # given
    text = f'{TASKS}copy = "."\noutputs = []\n'
    (alice.folder / "train.py").write_text("old")
    up(alice, text)

    # when, then
    alice.write(text.replace("count = 3", "count = 4"), KEY)
    [of_file] = differences()
    assert of_file.startswith("it or the files that it names have changed")

    # when, then
    alice.write(text, KEY)
    (alice.folder / "train.py").write_text("newer")
    [of_code] = differences()
    assert of_code.startswith("the files that t copies were edited")

    # when, then
    assert "old code" not in alice.run("sh", "-c", f"{PROGRAM} restart --no-wait t 2>&1")
    until(lambda: not differences(), "all tasks have the new code")


def test_the_trial_job_finds_a_lock_that_it_cannot_see(slurm):
    # given a lock that looks free on the compute nodes
    with closing(ReconcilerJobChain("trial", {})) as chain:
        chain.configure_passes([], Path(HOME), ["true"], "")

        # when
        chain.submit_probe(sys.executable, Path(CONFIG), [HOME])

        # then
        fault = until(lambda: chain.probe_failure(has_tasks=False), "the trial has failed")
    assert "does not see this host's file locks" in fault


@proof
def test_a_state_dir_that_is_not_shared_is_refused_and_leaves_nothing(alice):
    alice.write(TASKS, f'{KEY}state_dir = "{HOST_LOCAL}"')
    said = alice.run("sh", "-c", f"TOKEN=x {PROGRAM} up -d 2>&1", code=2)
    assert "cannot write to" in said
    assert alice.left() == []


@proof
def test_subcommands_work_between_passes_and_down_leaves_no_job(alice):
    up(alice)
    assert "next pass: Slurm job" in on_other_host(alice, "status")
    until(lambda: "began" in on_other_host(alice, "logs"), "the log has arrived")
    assert alice.run(PROGRAM, "exec", "t-0", "--", "sh", "-c", "sleep 9; echo in") == "in\n"
    alice.write(TASKS.replace("count = 3", "count = 4"), KEY)
    on_other_host(alice, "apply", "--yes")
    assert len(alice.nodes()) == 4
    alice("down")
    assert alice.left() == []


@proof
def test_the_chain_ends_after_too_many_failures_and_wait_continues_the_run(alice):
    # given
    up(alice)
    alice.run("sh", "-c", f"cd ~/.local/state/*/runs/* && seq {FAILURES_MAX} >{FAILURES_FILE}")

    # when
    assert finish(alice) == RAN

    # then
    assert "has failed 10 times in a row" in alice("status", code=1)
    alice.run(f"TOKEN={SECRET}", "MODULE=cuda", PROGRAM, "wait")
    assert finish(alice) == RAN * 3


@proof
def test_status_shows_a_failure_before_the_next_pass_which_sends_a_slow_notification(alice):
    # given
    text = TASKS.replace('echo "$MODULE ${#KEY}" >>~/ran', "rm ~/go; exit 7")
    up(alice, f'{text}[[notify]]\ncommand = "sleep 4; touch ~/told"\n')
    alice.run("scontrol", "hold", held := ",".join(passes(alice)))

    # when
    (alice.cluster.home / "go").touch()

    # then
    until(lambda: alice.nodes()[0]["exit_code"] == 7, "status shows the exit code")
    alice.run("scontrol", "release", held)
    until((alice.cluster.home / "told").exists, "the notification has arrived")


@proof
def test_a_pass_makes_way_for_exec_and_down_works_from_another_host(alice):
    # given a pass on the login node, which serves `exec`
    up(alice)
    until(lambda: "began" in alice("logs"), "the task runs")
    session = f"{PROGRAM} exec t-0 -- sh -c 'touch ~/in; sleep 300' </dev/null >/dev/null 2>&1"
    alice.run("sh", "-c", f"setsid -f {session}")
    until((alice.cluster.home / "in").exists, "the session is open")
    holder, first = (folder_of(alice) / "lock").read_text(), passes(alice)[0]

    def has_run():
        alice.run("scontrol", "update", f"JobId={first}", "Dependency=", "StartTime=now", code=None)
        return first not in passes(alice)

    # when
    until(has_run, "the queued pass has run")

    # then
    assert (folder_of(alice) / "lock").read_text() == holder
    assert passes(alice)
    on_other_host(alice, "down")
    until(lambda: not alice.cluster.jobs(), "no job is left")


@proof
def test_a_gang_with_a_setup_follows_an_earlier_step(alice):
    gang = TASKS.partition("[groups.t]")[2].replace("3\nparallel = 1", "2\ntogether = true")
    gang += 'setup = "sleep 5"\n'
    up(alice, f'{TASKS.replace("count = 3", "count = 1")}[groups.g]{gang}after = ["t"]')
    assert finish(alice) == RAN * 3
    alice("wait")


@proof
def test_passes_keep_the_secrets_that_a_laptop_sent_to_its_controller(alice, tmp_path):
    # given
    (project := tmp_path / "project").mkdir()
    ssh = f'#!/bin/sh\nexec {shutil.which("ssh")} -F {alice.cluster.ssh_config()} "$@"'
    (tmp_path / "ssh").write_text(ssh)
    (tmp_path / "ssh").chmod(0o755)
    text = f'controller = "login"{TASKS}[providers.cluster]\nkind = "slurm"\n{KEY}'
    (project / "cluster.toml").write_text(text)
    env = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "TOKEN": SECRET}

    def laptop(line):
        return subprocess.check_output([PROGRAM, *line.split()], cwd=project, env=env, text=True)

    # when
    laptop("up -d")
    until_between_passes(alice)
    assert "next pass: Slurm job" in laptop("status")
    laptop("cancel t-1")
    until_between_passes(alice)

    # then
    assert not has_secret(alice)
    assert finish(alice) == f" {len(SECRET)}\n" * 2
    assert "2 of 3 jobs succeeded" in laptop("wait")


def test_a_later_task_gets_the_requirements_that_up_has_read(alice):
    # given a second step, whose environment no host has yet
    write_requirements(alice.folder)
    shutil.copy(UV, alice.own_programs / "uv")
    later = "provider = 'cluster'\nafter = ['t']\nrestart = 'never'\n"
    later += "requirements = 'requirements.txt'\noutputs = ['seen']"
    up(alice, f"{TASKS.replace('count = 3', '')}[groups.u]\n{later}\ncommand = 'tiny >seen'\n")

    # when the file is edited before a pass starts that step
    write_requirements(alice.folder, "2.0")
    (alice.cluster.home / "go").touch()
    alice("wait")

    assert (alice.folder / "outputs/u-0/seen").read_text() == "tiny 1.0\n"
    assert "tiny==1.0" in alice("origin --pins outputs/u-0")


@pytest.mark.proof
def test_a_later_task_installs_the_folder_that_its_requirements_named_at_up(alice):
    # given a second step, whose file has `-e .`
    write_lab(alice.folder / "code")
    write_wheels(alice.folder / "code/wheels")
    (alice.folder / "code/r.txt").write_text("--no-index\n-f wheels\n-e .\n")
    shutil.copy(UV, alice.own_programs / "uv")
    later = "provider = 'cluster'\nafter = ['t']\nrestart = 'never'\ncopy = 'code'\n"
    later += f"requirements = 'code/r.txt'\noutputs = ['model.pt']\ncommand = '{TRAIN}'\n"
    up(alice, f"{TASKS.replace('count = 3', '')}[groups.u]\n{later}")

    # when the file and the code are edited before a pass starts that step
    (alice.folder / "code/r.txt").write_text("")
    write_lab(alice.folder / "code", "second")
    (alice.cluster.home / "go").touch()
    alice("wait")

    assert (alice.folder / "outputs/u-0/model.pt").read_text() == "first 1.0"


SAVES_OFTEN = """
name = "night"
[groups.t]
provider = "cluster"
restart = "on-failure"
retries = 1
outputs = ["model"]
checkpoints = ["ckpt"]
command = '''
test -f ckpt && exec cp ckpt model
echo first >ckpt; echo saved; until test -f go; do sleep 0.1; done
echo second >ckpt; scancel $SLURM_JOB_ID; sleep 1000
'''
"""


def test_a_watched_job_continues_from_its_last_save_as_an_unwatched_one_does(alice):
    up(alice, SAVES_OFTEN)
    until(lambda: "saved" in alice("logs"), "it has saved")

    # This look lasts long enough for a reconciler that stays up to copy the first save.
    alice.run(PROGRAM, "exec", "t-0", "--", "sh", "-c", "sleep 12; touch go", code=None)
    alice("wait")

    assert (alice.folder / "outputs/t-0/model").read_text() == "second\n"


PAUSES_LONG = """
name = "night"
retry = { initial_delay = "1h", max_delay = "1h" }
[groups.t]
provider = "cluster"
restart = "on-failure"
command = "echo x >>~/tried; false"
"""


@proof
def test_a_look_does_not_start_a_waiting_retry(alice):
    up(alice, PAUSES_LONG)
    until(lambda: [node["wait_kind"] for node in alice.nodes()] == ["restart"], "its pause")
    until_between_passes(alice)

    alice("logs")
    until_between_passes(alice)

    assert [node["wait_kind"] for node in alice.nodes()] == ["restart"]
    assert (alice.cluster.home / "tried").read_text() == "x\n"


TASK_AND_GANG = pytest.mark.parametrize(
    ("keys", "waits"),
    [("", ["restart"]), ("count = 2\ntogether = true", ["restart", "gang"])],
    ids=["task", "gang"],
)
AWAITS_GO = "until [ -e ~/go$CLUSTER_RECONCILER_INDEX ]; do sleep 0.2; done; echo"


def fail_in_sight_of_a_reconciler(alice, waits):
    """Let t-0 fail while `exec` keeps a reconciler on the login node."""
    until(lambda: {node["state"] for node in alice.nodes()} == {"running"}, "it runs")
    look = f"touch {HOME}/go0; until [ -e {HOME}/seen ]; do sleep 0.2; done"
    alice.start(PROGRAM, "exec", "t-0", "--", "sh", "-c", look)
    until(lambda: [node["wait_kind"] for node in alice.nodes()] == waits, alice.nodes)
    (alice.cluster.home / "seen").touch()


@TASK_AND_GANG
def test_the_next_pass_awaits_the_retry_of_a_failure_that_a_reconciler_saw(alice, keys, waits):
    def are_all_passes_timed():
        queued = alice.run("squeue", "-ho%r %E", "-j", ",".join(passes(alice)))
        return set(queued.splitlines()) == {"BeginTime (null)"}

    up(alice, PAUSES_LONG.replace("echo", AWAITS_GO) + keys)

    fail_in_sight_of_a_reconciler(alice, waits)

    until_between_passes(alice)
    until(are_all_passes_timed, lambda: alice.run("squeue") + alice("events"))
    assert [node["wait_kind"] for node in alice.nodes() if node["machine"]] == waits
    assert (alice.cluster.home / "tried").read_text() == "x\n"


@proof
@TASK_AND_GANG
def test_passes_retry_a_failure_that_a_reconciler_saw(alice, keys, waits):
    # given a command that succeeds if it starts after the failure was seen
    text = PAUSES_LONG.replace("1h", "20s").replace("echo", f"[ -e ~/seen ] && exit; {AWAITS_GO}")
    up(alice, text + keys)

    # when it fails, and no further subcommand is run
    fail_in_sight_of_a_reconciler(alice, waits)
    until(lambda: not alice.cluster.jobs(), "all jobs have ended", takes_s=90)

    # then
    assert [node["result"] for node in alice.nodes()] == ["succeeded"] * len(waits)
    assert (alice.cluster.home / "tried").read_text() == "x\n"


def test_a_failed_trial_that_has_tries_left_says_that_a_retry_follows(alice):
    # given two trials with tries left, of which the second will exit with a final code
    trials = """
name = "night"
[groups.t]
provider = "cluster"
matrix.code = [1, 2]
command = 'until [ -e ~/go ]; do sleep 0.2; done; exit $code'
restart = "on-failure"
retries = 1
final_exit_codes = [2]
"""
    up(alice, trials)

    # when both fail while the next pass is held
    alice.run("scontrol", "hold", ",".join(passes(alice)))
    (alice.cluster.home / "go").touch()
    until(lambda: [node["state"] for node in alice.nodes()] == ["failed"] * 2, takes_s=30)

    # then
    said = alice("status")
    retried, final = alice.nodes()
    assert "retry" in retried["waits_for"] and "retry" not in final["waits_for"]
    for text in said, json.loads(alice("results --json"))["warnings"]:
        assert "failed, and will be retried: t-0" in str(text) and "failed: t-1" in str(text)

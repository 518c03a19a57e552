"""Refusals, preemptions and requeues of tasks, while Slurm runs the reconciler."""

import pytest

from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME, UID
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

# A requeued job cannot start again until its credential has expired.
SLURM = {"hosts": 2, "settings": "AuthInfo=cred_expire=10"}
PASSES = 'reconciler = "job"\n'
TRAINING = """
[groups.t]
provider = "cluster"
restart = "on-failure"
retries = 0
gpu = 4
outputs = ["model"]
checkpoints = ["ckpt"]
command = '''
test -f ckpt && exec cp ckpt model
sleep 1; echo saved >ckpt; echo $SLURM_JOB_ID >>~/jobs
until [ -e ~/fail-$CLUSTER_RECONCILER_NODE ]; do sleep 1; done; exit 3
'''
"""
QUICK = """
[groups.t]
provider = "cluster"
restart = "never"
outputs = ["model"]
command = "touch model"
"""
sizes = pytest.mark.parametrize("count", [1, 2], ids=["alone", "gang"])


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def said(user, line, code):
    return user.run("sh", "-c", f"umask 002; timeout 120 {PROGRAM} {line} 2>&1", code=code)


def train_until_saved(alice, count):
    """Return the id of the training's job, once it has saved and no pass runs."""
    gang = f"count = {count}\ntogether = true" if count > 1 else ""
    alice.write(TRAINING + gang, PASSES)
    alice("up -d")
    jobs = alice.cluster.home / "jobs"
    until(lambda: jobs.exists() and len(jobs.read_text().split()) == count, "all have saved")
    until(lambda: "starts when a job of the run ends" in alice("status"), "no pass runs")
    return jobs.read_text().split()[0]


def test_a_first_step_above_the_time_limit_is_refused_and_leaves_nothing(alice):
    alice.write(f'{QUICK}time = "5h"', PASSES)

    refusal = said(alice, "up -d", code=2)

    assert "above the partition's limit" in refusal
    assert alice.left() == []


@pytest.mark.proof
def test_a_first_step_whose_dependency_has_failed_does_not_hang_the_start(alice):
    own = alice.run("sbatch", "--parsable", "-o/dev/null", "--wrap=false").strip()
    until(lambda: own in alice.cluster.jobs("FAILED"), "her own job has failed")
    alice.write(f'{QUICK}sbatch = "--dependency=afterok:{own}"', PASSES)

    assert "dependency" in said(alice, "up -d", code=2)
    assert alice.left() == []


@pytest.mark.parametrize(
    "count", [1, pytest.param(2, marks=pytest.mark.proof)], ids=["alone", "gang"]
)
def test_a_job_without_retries_that_saves_and_then_fails_runs_once(alice, count):
    train_until_saved(alice, count)

    (alice.cluster.home / "fail-t-0").touch()

    assert "exited with code 3" in said(alice, "wait", code=None)
    assert [node["state"] for node in alice.nodes()] == ["failed"] * count


@sizes
@pytest.mark.proof
def test_a_preempted_job_without_retries_continues_from_its_save(alice, count):
    job = train_until_saved(alice, count)

    alice.run("sbatch", "-purgent", "-N2", "--exclusive", "-o/dev/null", "--wrap=true")

    until(lambda: job in alice.cluster.jobs("PREEMPTED"), "it is preempted")
    said(alice, "wait", code=0)
    assert (alice.folder / "outputs/t-0/model").read_text() == "saved\n"


@sizes
@pytest.mark.proof
def test_a_requeued_job_gives_way_to_a_new_one(alice, count):
    job = train_until_saved(alice, count)

    alice.cluster.admin("scontrol", "update", f"JobId={job}", "Requeue=1")
    alice.cluster.admin("scontrol", "requeue", job)

    assert "running" not in {node["state"] for node in alice.nodes()}
    until(lambda: not alice.cluster.jobs(), "the run has ended", takes_s=60)
    said(alice, "wait", code=0)
    assert (alice.folder / "outputs/t-0/model").read_text() == "saved\n"


def colleague_of(alice):
    """Return a user of her Unix group, who works in her project and has a home of his own."""
    slurm = alice.cluster
    with (slurm.folder / "passwd").open("a") as users:
        users.write(f"bob:*:{UID + 1}:{UID}::{HOME}/bob:/bin/sh\n")
    slurm.run("install", "-d", "-obob", f"{HOME}/bob")
    slurm.run("chmod", "g+rx", HOME)
    slurm.run("chmod", "g+rwx", f"{HOME}/project")
    bob = Alice(slurm)
    bob.words[bob.words.index("-S") + 1] = str(UID + 1)
    bob.words += [f"HOME={HOME}/bob", "USER=bob", "LOGNAME=bob"]
    return bob


@pytest.mark.parametrize("keys", [PASSES, ""], ids=["passes", "one reconciler"])
@pytest.mark.proof
def test_a_colleagues_state_dir_fails_doctor_and_its_refusal_changes_no_result(alice, keys):
    # given
    bob = colleague_of(alice)
    alice.run("mkdir", "-m775", f"{HOME}/state")
    alice.write(QUICK, f'{keys}state_dir = "{HOME}/state"')
    said(alice, "up", code=0)

    # when, then
    assert "belongs to alice" in said(bob, "doctor", code=1)
    assert "belongs to alice" in said(bob, "up -d", code=2)
    for user in alice, bob:
        assert "succeeded" in user("results")
    assert "1 of 1 job succeeded" in alice("status")
    said(alice, "doctor", code=0)

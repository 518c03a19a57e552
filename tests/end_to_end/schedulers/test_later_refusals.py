"""Slurm refuses a job that is submitted only after the user has left."""

import json

import pytest

from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"settings": "MinJobAge=2", "accounting": True}
STEPS = """
[groups.first]
provider = "cluster"
command = "sleep 600"
restart = "never"
[groups.last]
provider = "cluster"
after = ["first"]
command = "true"
restart = "never"
"""
TASKS = f"""
notify = [{{ command = "cat >>{HOME}/notes", on = ["no_machines"] }}]
[groups.t]
provider = "cluster"
count = 2
parallel = 1
command = "echo $CLUSTER_RECONCILER_NODE >>~/starts; until [ -e ~/go ]; do sleep 0.2; done"
restart = "never"
"""


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def said(alice, line, code):
    return alice.run("sh", "-c", f"{PROGRAM} {line} 2>&1", code=code)


def test_a_later_step_that_can_never_start_is_refused_at_the_start(alice):
    # given
    alice.write(f'{STEPS}time = "5h"')
    earlier = alice.cluster.jobs("all")

    # when
    refusal = said(alice, "up -d", code=2)

    # then
    assert "group last would get no machine: time = 05:00:00 is above the partition's" in refusal
    submitted = {name for job, name in alice.cluster.jobs("all").items() if job not in earlier}
    assert submitted <= {"cluster-reconciler.trial"}
    assert not alice.cluster.jobs()


def test_a_later_step_may_wait_for_drained_hosts_but_apply_refuses_what_can_never_start(alice):
    # given
    alice.cluster.limit("MaxWall=30", "MaxTRESPerJob=cpu=4", "MaxTRESPerUser=gres/gpu=1")
    alice.cluster.admin("scontrol", "update", "NodeName=box", "State=DRAIN", "Reason=test")
    alice.write(f'{STEPS}time = "30m"\ncpus = 4\ngpu = 1')
    causes = {
        'time = "40m"': "is above the limit of 00:30:00 of the QoS normal",
        "cpus = 5": "it asks for cpu=5, and the QoS normal allows a job cpu=4",
        "gpu = 2": "the QoS normal allows a user gres/gpu=1",
        'memory = "99g"': "`memory`",
        'gpu = "H100"': "no host of the cluster has H100",
        'partition = "none"': "check `partition`",
    }

    try:
        # when, then
        alice("up -d --no-wait")
        until(alice.nodes, "the run is up")

        # when, then
        for key, cause in causes.items():
            alice.write(STEPS + key)
            assert cause in said(alice, "apply --yes", code=2)
        assert not [name for name in alice.cluster.jobs().values() if "trial" in name]
    finally:
        alice.cluster.admin("scontrol", "update", "NodeName=box", "State=UNDRAIN")


def test_a_forgotten_dependency_is_notified_and_changes_the_answer_until_it_is_removed(alice):
    def between_passes():
        status = json.loads(alice("status --json"))
        return status["run"].get("next_pass") and status["nodes"][1]["error"] and status

    # given a sweep that waits for a job of the user's own
    home, slurm = alice.cluster.home, alice.cluster
    own = alice.run("sbatch", "--parsable", "--hold", "-o/dev/null", "--wrap=true").strip()
    alice.write(f'{TASKS}sbatch = "--dependency=afterok:{own}"', 'reconciler = "job"')
    assert "you can leave now" in said(alice, "up -d", code=0)

    # when Slurm forgets that job before the second task is submitted
    slurm.admin("scontrol", "release", own)
    until(lambda: own not in slurm.jobs("all"), "Slurm has forgotten it", takes_s=60)
    (home / "go").touch()
    status = until(between_passes, lambda: alice("status"), takes_s=30)

    # then
    [answer] = status["leaving"]["lines"]
    assert answer == "too early to leave: a machine is refused for t-1; `status` says why"
    assert "`apply`" in status["nodes"][1]["waits_for"]
    assert "remove a --dependency" in status["nodes"][1]["error"]
    assert "t-1 gets no machine" in (home / "notes").read_text()

    # when, then
    alice.write(TASKS, 'reconciler = "job"')
    alice("apply --yes")
    alice("wait")
    assert (home / "starts").read_text().split() == ["t-0", "t-1"]

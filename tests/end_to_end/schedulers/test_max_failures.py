"""Between Slurm's passes, `max_failures` withdraws the queued jobs that would start alone."""

import pytest

from tests.kits.schedulers.alice import Alice
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"hosts": 2}
SWEEP = """
name = "night"
[groups.t]
provider = "cluster"
matrix = { n = [0, 1, 2] }
sbatch = "--begin=now+1hour"
command = 'echo $n >>~/ran; until [ -e ~/go$n ]; do sleep 0.2; done; touch model$n'
restart = "on-failure"
outputs = ["model1"]
require_outputs = true
max_failures = 1
"""


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def test_a_pass_withdraws_the_queued_task_and_lets_the_running_one_finish(alice):
    # given two tasks that have started by themselves, and one in the queue
    home = alice.cluster.home
    (home / "ran").touch()
    (home / "ran").chmod(0o666)
    alice.write(SWEEP, 'reconciler = "job"\n')
    alice("up -d")
    until(lambda: all(node["starts_alone"] for node in alice.nodes()), "all starts are stored")
    *early, late = (node["machine"] for node in alice.nodes())
    for job in early:
        alice.cluster.admin("scontrol", "update", f"JobId={job}", "StartTime=now")
    until(lambda: len((home / "ran").read_text().split()) == 2, "two tasks run")
    assert late in alice.cluster.jobs()

    # when one ends without its output
    (home / "go0").touch()
    until(lambda: late not in alice.cluster.jobs(), "the queued job is gone", takes_s=30)
    (home / "go1").touch()
    until(lambda: not alice.cluster.jobs(), "all jobs have ended", takes_s=30)

    # then
    assert [node["state"] for node in alice.nodes()] == ["failed", "succeeded", "skipped"]
    assert sorted((home / "ran").read_text().split()) == ["0", "1"]

"""With `reconciler = "job"`, the user's limit on submitted jobs also counts the passes."""

import pytest

from tests.kits.schedulers.alice import Alice
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.proof, pytest.mark.timeout(400)]

SLURM = {"accounting": True}
RETRY_BESIDE_A_LONG_TASK = """
retry = { initial_delay = "30s", max_delay = "30s" }
[groups.long]
provider = "cluster"
command = "until [ -e ~/retried ]; do sleep 0.2; done"
restart = "never"
[groups.flaky]
provider = "cluster"
command = "[ -e ~/go ] && exec touch ~/retried; until [ -e ~/go ]; do sleep 0.2; done; false"
restart = "on-failure"
"""


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def test_a_retry_keeps_its_time_if_slurm_refuses_the_backup_pass(alice):
    def pass_dependencies():
        queued = alice.run("squeue", "-ho%j %E").splitlines()
        return [line.split()[1] for line in queued if ".reconciler." in line]

    # given room for the long task, a running pass and its successor, but not for a backup
    alice.write(RETRY_BESIDE_A_LONG_TASK, 'reconciler = "job"')
    alice("up -d")
    until(lambda: [node["state"] for node in alice.nodes()] == ["running"] * 2, alice.nodes)
    until(lambda: len(pass_dependencies()) == 2 and "(null)" not in pass_dependencies())
    alice.cluster.limit("MaxSubmitJobsPerUser=3")

    # when the other task fails, and there is room again only after the pass has ended
    (alice.cluster.home / "go").touch()
    until(lambda: "restart" in [node["wait_kind"] for node in alice.nodes()], alice.nodes)
    until(lambda: len(pass_dependencies()) == 1, pass_dependencies)
    alice.cluster.limit("MaxSubmitJobsPerUser=10")

    # then
    until(lambda: not alice.cluster.jobs(), lambda: alice.run("squeue", "-o%j %E"), takes_s=120)
    assert [node["result"] for node in alice.nodes()] == ["succeeded"] * 2

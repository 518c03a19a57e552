"""`reuse` on a real Slurm and Kubernetes, through the command line."""

import pytest

from tests.kits.reuse_kit import GRID, assert_took_turns, write_code
from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]
GROUP = "name = 'grid'\n[groups.trial]\nprovider = 'cluster'\n"
TWO = f"{GROUP}count = 2\nparallel = 1\nreuse = true\nrestart = 'on-failure'\noutputs = ['model']\n"
SECOND_STAYS = """command = '''
test -e model && echo again >>model && exit; echo $CLUSTER_RECONCILER_NODE >model
test $CLUSTER_RECONCILER_INDEX = 0 && exit; echo training; sleep 600'''
"""


@pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")])
def test_tasks_reuse_machines_without_seeing_each_others_files(tmp_path, kind):
    with alice_on(kind, tmp_path) as alice:
        write_code(alice.folder)
        alice.write(GROUP + GRID)

        assert alice.up("--logs").outer.wait(300) == 0

        assert_took_turns(alice.folder, alice.log.read_text(), "trial")
        assert alice.left() == []


@pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")])
def test_a_cancelled_task_fails_although_the_previous_task_on_its_machine_succeeded(tmp_path, kind):
    with alice_on(kind, tmp_path) as alice:
        alice.write(f"{TWO}retries = 0\n{SECOND_STAYS}")
        up = alice.up("--logs")
        until(lambda: "| training" in alice.log.read_text(), "the second task runs")

        end = ("scancel",) if alice.is_slurm else ("kubectl", "delete", "pod", "--wait=false")
        alice.run(*end, *alice.machines())

        assert up.outer.wait(180) == 5
        assert [node["result"] for node in alice.nodes()] == ["succeeded", "failed"]
        assert alice.left() == []


@pytest.mark.proof
def test_a_task_that_hits_the_wall_time_of_a_reused_machine_restarts_without_using_a_retry(
    tmp_path,
):
    with alice_on("slurm", tmp_path) as alice:
        line = "test $CLUSTER_RECONCILER_INDEX = 0 || ! mkdir ~/once || sleep 600; echo done >model"
        alice.write(f"{TWO}retries = 0\ntime = '1m'\ncommand = '{line}'")

        assert alice.up("--logs").outer.wait(300) == 0

        assert "wall time, and starts again on a new machine" in alice.log.read_text()
        assert alice.left() == []

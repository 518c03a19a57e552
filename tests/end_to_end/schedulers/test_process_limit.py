"""A real Slurm whose login node allows a user only 128 processes and threads."""

from collections import Counter

import pytest

from tests.kits.schedulers.alice import PROGRAM, alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = """
[groups.job]
provider = "cluster"
count = 20
restart = "never"
outputs = ["result"]
command = "echo x >>~/began; until test -f ~/go; do sleep 1; done; echo done >result"
"""
SERVICES = """
[groups.web]
provider = "cluster"
count = 12
command = "exec sleep 1000"
"""
GANG = """
[groups.g]
provider = "cluster"
count = {count}
together = true
restart = "never"
command = "true"
{keys}
"""


def unconnected(alice):
    return [node["node"] for node in alice.nodes() if node["wait_kind"] == "connection"]


def test_all_jobs_of_a_sweep_run_at_once_and_deliver_although_few_connections_fit(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        refusals, began = alice.limit_processes(128), alice.cluster.home / "began"
        alice.write(SWEEP)
        assert "allows you only 128 processes and threads" in alice("doctor")

        # when all jobs run, and most have no connection
        up = alice.up()
        until(lambda: began.exists() and len(began.read_text().split()) == 20, takes_s=60)
        until(lambda: len(unconnected(alice)) >= 10)
        assert "a connection to its job, which runs meanwhile" in alice("status")
        for line, code in ("logs {}", 0), ("exec {} -- true", 125):
            command = f"{PROGRAM} {line.format(unconnected(alice)[0])} 2>&1"
            said = " ".join(alice.run("sh", "-c", command, code=code).split())
            assert "which runs meanwhile: the login node allows you only 128" in said

        # then another reconciler can take over, and stop a job that has no connection
        up.kill()
        up = alice.up()
        alice(f"cancel {until(lambda: unconnected(alice), takes_s=60)[0]}")
        until(lambda: len(alice.machines()) == 19, takes_s=60)

        # and every other result arrives, from the first try
        (alice.cluster.home / "go").touch()
        up.outer.wait(200)
        assert Counter(node["state"] for node in alice.nodes()) == {"succeeded": 19, "cancelled": 1}
        assert len([*alice.folder.glob("outputs/*/result")]) == 19
        assert (len(began.read_text().split()), refusals(), alice.left()) == (20, 0, [])


@pytest.mark.parametrize(
    "keys", ['sbatch = "--nodes=1"', pytest.param("", id="too few hosts for one job")]
)
def test_a_gang_of_separate_jobs_is_submitted_only_if_all_can_be_connected(keys, tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        refusals = alice.limit_processes(128)
        alice.write(GANG.format(count=16, keys=keys))
        assert ("gang g cannot start" in alice("doctor", code=None)) is bool(keys)
        up = alice.up()

        until(lambda: any("at most 9 members" in (n["waits_for"] or "") for n in alice.nodes()))
        assert not alice.machines()

        # when she follows the advice
        alice("scale g=4")
        up.outer.wait(200)

        assert Counter(node["state"] for node in alice.nodes()) == {"succeeded": 4}
        assert (refusals(), alice.left()) == (0, [])


@pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")])
def test_only_as_many_services_are_submitted_as_can_be_connected(kind, tmp_path):
    with alice_on(kind, tmp_path) as alice:
        alice.limit_processes(128)
        alice.write(SERVICES)
        up = alice.up()

        def counts():
            nodes = alice.nodes()
            running = sum(node["state"] == "running" for node in nodes)
            held = sum("before it is submitted" in (node["waits_for"] or "") for node in nodes)
            return running, held, len(alice.machines())

        def only_running_nodes_are_submitted():
            running, held, submitted = counts()
            return 0 < running == submitted == 12 - held and held > 0

        # A new measurement may admit one more node between the status and the list of machines.
        until(only_running_nodes_are_submitted, counts, takes_s=60)

        alice("down")
        up.outer.wait(120)
        assert not alice.left()

"""A real Slurm whose login node allows a user only 128 processes and threads."""

from collections import Counter

import pytest

from tests.kits.schedulers.alice import alice_on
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


@pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")])
def test_only_as_many_services_are_submitted_as_can_be_connected(kind, tmp_path):
    with alice_on(kind, tmp_path) as alice:
        alice.limit_processes(128)
        alice.write(SERVICES)
        up = alice.up()

        def settled_counts():
            nodes = alice.nodes()
            running = sum(node["state"] == "running" for node in nodes)
            held = sum("before it is submitted" in (node["waits_for"] or "") for node in nodes)
            return running and running + held == 12 and (running, held, len(alice.machines()))

        running, held, submitted = until(settled_counts, takes_s=60)

        assert (submitted, held > 0) == (running, True)
        alice("down")
        up.outer.wait(120)
        assert not alice.left()

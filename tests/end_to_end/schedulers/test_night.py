"""`unattended = "finish"` on a real Slurm and Kubernetes: a night, scaled down."""

import os
import signal
import time

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

TIMEOUT_S = 5
SHAPE = """
name = "night"
unattended = "finish"
[groups.job]
provider = "cluster"
count = 2
together = true
restart = "never"
outputs = ["model"]
fetch_timeout = {timeout}
command = '''
echo training; until test -e {folder}/go; do sleep 0.1; done
test $RANK = 1 || echo weights >model
touch {folder}/ended-$RANK
'''
"""
POD_FOLDER = "/cluster-reconciler"


def finish_training(alice):
    """Let both members of the gang end, and wait until they have."""
    cluster = alice.cluster
    if alice.is_slurm:
        (cluster.home / "go").touch()
        until(lambda: len([*cluster.home.glob("ended-*")]) == 2, "both members end")
    else:
        script = f"cd {POD_FOLDER}; touch go; until test -e ended-?; do sleep 0.1; done"
        for pod in cluster.pods():
            cluster.admin("exec", pod, "--", "sh", "-c", script)


@pytest.mark.parametrize("kind", ["kubernetes", *proofs("slurm")])
@pytest.mark.parametrize("number", [signal.SIGKILL, *proofs(signal.SIGSTOP)])
def test_a_gang_finishes_without_its_reconciler_and_its_outputs_are_fetched_later(
    tmp_path, kind, number
):
    with alice_on(kind, tmp_path) as alice:
        # given a gang that has no second try, and whose machines wait only briefly otherwise
        alice.write(SHAPE.format(timeout=TIMEOUT_S, folder="~" if alice.is_slurm else POD_FOLDER))
        with (alice.folder / "cluster.toml").open("a") as file:
            file.write(f"lost_after = {TIMEOUT_S}\n")
        up = alice.up("--logs")
        until(lambda: alice.log.read_text().count("| training") == 2, "it trains")

        # when the job outlasts `lost_after`, and its outputs outlast `fetch_timeout`
        os.kill(up.pid, number)
        time.sleep(4 * TIMEOUT_S)
        finish_training(alice)
        time.sleep(2 * TIMEOUT_S)

        # then
        if number == signal.SIGSTOP:
            os.kill(up.pid, signal.SIGCONT)
            up.outer.send_signal(signal.SIGCONT)  # `nsenter` stops with its child.
            assert up.outer.wait(120) == 0
        else:
            alice("wait")
        assert (alice.folder / "outputs/job-0/model").read_text() == "weights\n"
        assert (alice("logs job-0").count("training"), alice.left()) == (1, [])

"""A night without the reconciler on a real Slurm and Kubernetes, on a stepped clock."""

import os
import signal

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SHAPE = """
name = "night"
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


def outlast_timeouts(alice, clock):
    """Step past the timeouts of the agent, the keeper and the first process, which start in turn."""
    for _ in range(3):
        clock.advance(2 * NEVER_S)
        alice.machines()  # The machines notice the step during this call.


@pytest.mark.parametrize("kind", ["kubernetes", *proofs("slurm")])
@pytest.mark.parametrize("number", [signal.SIGKILL, *proofs(signal.SIGSTOP)])
def test_a_gang_finishes_without_its_reconciler_and_its_outputs_are_fetched_later(
    tmp_path, kind, number
):
    with alice_on(kind, tmp_path) as alice:
        # given a gang that has no second try
        clock, keys = alice.stepped_clock()
        shape = SHAPE.format(timeout=NEVER_S, folder="~" if alice.is_slurm else POD_FOLDER)
        alice.write(shape, f"lost_after = {NEVER_S}\n{keys}")
        up = alice.up("--logs")
        until(lambda: alice.log.read_text().count("| training") == 2, "it trains")

        # when the job outlasts `lost_after`, and its outputs outlast `fetch_timeout`
        os.kill(up.pid, number)
        outlast_timeouts(alice, clock)
        finish_training(alice)
        outlast_timeouts(alice, clock)

        # then
        if number == signal.SIGSTOP:
            os.kill(up.pid, signal.SIGCONT)
            up.outer.send_signal(signal.SIGCONT)  # `nsenter` stops with its child.
            assert up.outer.wait(DEADLINE_S) == 0
        else:
            alice("wait")
        assert (alice.folder / "outputs/job-0/model").read_text() == "weights\n"
        assert (alice("logs job-0").count("training"), alice.left()) == (1, [])

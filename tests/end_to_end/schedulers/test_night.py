"""`unattended = "finish"` on a real Slurm and Kubernetes: a night, scaled down."""

import os
import signal
import time

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

NIGHT_S = 30
SHAPE = f"""
name = "night"
unattended = "finish"
[groups.job]
provider = "cluster"
count = 2
together = true
restart = "never"
outputs = ["model"]
fetch_timeout = 5
command = '''
echo training; sleep {NIGHT_S - 10}
test $RANK = 1 || echo weights >model
'''
"""


@pytest.mark.parametrize("kind", ["kubernetes", *proofs("slurm")])
@pytest.mark.parametrize("number", [signal.SIGKILL, *proofs(signal.SIGSTOP)])
def test_a_gang_finishes_without_its_reconciler_and_its_outputs_are_fetched_later(
    tmp_path, kind, number
):
    with alice_on(kind, tmp_path) as alice:
        # given a gang that has no second try, and whose machines wait only briefly otherwise
        alice.write(SHAPE)
        with (alice.folder / "cluster.toml").open("a") as file:
            file.write("lost_after = 5\n")
        up = alice.up("--logs")
        until(lambda: alice.log.read_text().count("| training") == 2, "it trains")

        # when
        os.kill(up.pid, number)
        time.sleep(NIGHT_S)

        # then
        if number == signal.SIGSTOP:
            os.kill(up.pid, signal.SIGCONT)
            up.outer.send_signal(signal.SIGCONT)  # `nsenter` stops with its child.
            assert up.outer.wait(120) == 0
        else:
            alice("wait")
        assert (alice.folder / "outputs/job-0/model").read_text() == "weights\n"
        assert (alice("logs job-0").count("training"), alice.left()) == (1, [])

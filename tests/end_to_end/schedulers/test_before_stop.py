"""`before_stop` on Slurm and Kubernetes."""

import pytest

from tests.kits.schedulers.alice import CLUSTERS, alice_on

SERVICE = """
[groups.w]
provider = "cluster"
command = "trap 'echo TERM >>record; exit' TERM; echo up; sleep 1000 & wait"
ready.output = "up"
before_stop = "sleep 1; echo $CLUSTER_RECONCILER_NODE >>record"
stop_time = "1m"
outputs = ["record"]
"""


@pytest.mark.proof
@pytest.mark.parametrize("kind", CLUSTERS)
def test_before_stop_hook_runs_before_the_stop_signal_is_sent(kind, tmp_path):
    with alice_on(kind, tmp_path) as alice:
        alice.write(SERVICE)

        alice("up --once")

        assert (alice.folder / "outputs/w-0/record").read_text() == "w-0\nTERM\n"
        assert not alice.left()

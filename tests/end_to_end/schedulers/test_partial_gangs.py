"""Gangs that get only a part of their machines.  Each cluster has GPUs for two members."""

import re

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs

pytestmark = [
    pytest.mark.server,
    pytest.mark.timeout(600),
    pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")]),
]

GANG = """
[groups.NAME]
provider = "cluster"
count = COUNT
gpu = 2
together = true
gather_timeout = "10s"
restart = "never"
outputs = ["result"]
command = '''echo $WORLD_SIZE >> checkpoint; echo saved
[ $WORLD_SIZE = 2 ] || exec sleep 600; cp checkpoint result'''
"""


def gangs(keys="", **counts):
    texts = (GANG.replace("NAME", name).replace("COUNT", str(n)) for name, n in counts.items())
    return 'unattended = "5m"\n' + "".join(text + keys for text in texts)


def until_logged(alice, words, times=1):
    alice.cluster.until(lambda: alice.log.read_text().count(words) >= times)


def test_two_gangs_deadlocked_over_machines_both_finish_after_one_releases_its_machines(
    kind, tmp_path
):
    # A gang that is a single Slurm job never holds only a part of its machines.
    keys = 'sbatch = "--nodes=1"\n' if kind == "slurm" else ""
    with alice_on(kind, tmp_path) as alice:
        # given two gangs that run on half of the GPUs each
        alice.write(gangs(keys, a=1, b=1))
        up = alice.up("--logs")
        until_logged(alice, "| saved", 2)

        # when each needs all of them
        alice.write(gangs(keys, a=2, b=2))
        alice("apply --no-wait --yes")

        # then both get their turn, and go on from what they had saved, although it is no output
        assert up.outer.wait(400) == 0 and not alice.left()
        log = alice.log.read_text()
        assert "so it releases the machines of" in log
        for name in "ab":
            # The checkpoint is named as unlisted at the end, and not when a machine is given back.
            # One of the gangs may give none back.
            before, _, after = log.rpartition(f"the gang {name} asks again")
            removed = rf"{name}-\d: .* stay for up to 7 days in .* \(checkpoint\)"
            assert not re.search(f"{name}-0: .* stay for up to", before)
            assert re.search(removed, after)
            assert (alice.folder / f"outputs/{name}-0/result").read_text() == "1\n2\n"


@pytest.mark.proof
def test_a_new_reconciler_frees_the_machines_of_a_gang_scheduled_job_that_cannot_get_all_it_needs(
    kind, tmp_path
):
    with alice_on(kind, tmp_path) as alice:
        # given a gang that has two of its three machines
        alice.write(gangs(g=3))
        first = alice.up()
        until_logged(alice, "the gang g lacks machines for")
        before = set(alice.machines())

        # when another reconciler takes over, then it gives them back and says why
        first.kill()
        up = alice.up()
        alice.cluster.until(lambda: len(before & set(alice.machines())) <= 1)
        assert "lower count if 3 machines at once are more" in alice("status", code=None)

        # and the way out works
        alice.write(gangs(g=2))
        alice("apply --no-wait --yes")
        assert up.outer.wait(200) == 0 and not alice.left()

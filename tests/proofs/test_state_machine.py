"""Hypothesis drives a whole stepped world: a second generator beside the simulation.

After every step the world is checked. When the faults stop, the cluster must become what was asked
for last, stay silent, and leave nothing behind. The suite runs the same examples each time; for new
ones, and more of them:

    TEST_SEED=17 STATE_MACHINE_EXAMPLES=5000 .venv/bin/pytest -m slow tests/proofs/test_state_machine.py
"""

import os

import pytest

from tests.kits.state_machine import Cluster, run_examples

pytestmark = pytest.mark.usefixtures("quiet_log")

EXAMPLES = int(os.environ.get("STATE_MACHINE_EXAMPLES", "0"))


@pytest.mark.slow
@pytest.mark.timeout(0 if EXAMPLES else 120)
def test_a_cluster_converges_without_leaked_or_duplicate_machines_after_random_faults():
    before, examples = Cluster.compared, EXAMPLES or 40
    run_examples(examples)

    print(f"in all: {Cluster.compared}")
    assert Cluster.compared.passes > before.passes + 10 * examples
    assert Cluster.compared.differences == before.differences

"""Random lives of a small cluster.  The world checks its invariants and leaks each time it settles.

To run one seed, or more of them:

    TRACE_SEED=17 .venv/bin/pytest -m slow tests/actors/driver/test_lifecycle_traces.py
    TRACE_SEEDS=5000 .venv/bin/pytest -m slow tests/actors/driver/test_lifecycle_traces.py
"""

import os

import pytest

from tests.kits.driver.random_life import Life, told
from tests.kits.internals import attempt_count

pytestmark = pytest.mark.usefixtures("quiet_log")

ONE, COUNT = os.environ.get("TRACE_SEED"), int(os.environ.get("TRACE_SEEDS", "60"))
SEEDS = range(COUNT) if ONE is None else [int(ONE)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_simulated_cluster_recovers_from_random_faults_without_leaking_machines(seed):
    life = Life(seed)
    world, cluster = life.world, life.world.cluster
    with told(life):
        life.live(60 if seed % 3 == 0 else 30)
        life.faults_end()
        known, before = len(cluster.state.nodes), cluster.state.next_attempt_id
        world.settle()
        rounds = 0
        while not cluster.converged:
            rounds += 1
            assert rounds <= 64, "does not converge"
            assert world.rounds <= 100, "does not settle"
            assert world.run_to_next(), "waits for nothing"
            life.check()
        wanted = len(world.wanted.nodes)
        assert cluster.state.next_attempt_id - before <= 2 * max(known, wanted) + 2
        assert world.live == {world.identity(node) for node in world.ready}
        assert attempt_count(world.executors) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[:8])
def test_two_cluster_simulations_with_the_same_random_seed_behave_identically(seed):
    ends = []
    for life in (Life(seed), Life(seed)):
        with told(life):
            life.live(30)
        life.world.settle()
        cluster = life.world.cluster
        ends.append((life.moves, cluster.state, life.provider.world.calls(), cluster.events))
    assert ends[0] == ends[1]


def after_some_rounds(seed, order):
    life = Life(seed, order, count=3)
    life.aims = life.aims[1:]  # Which node calls first depends on the order.
    with told(life):
        for _ in range(life.draw(0, 1, 2, 3, 4)):
            life.fault()
        for _ in range(life.draw(1, 2, 3, 4, 5, 6)):
            life.world.round()
            life.world.cluster.drive()
    return life.world.cluster.state


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_the_cluster_reaches_the_same_state_when_queued_provider_calls_run_in_reverse_order(seed):
    assert after_some_rounds(seed, "fifo") == after_some_rounds(seed, "lifo")

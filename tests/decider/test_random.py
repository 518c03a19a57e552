"""Random histories of one to three nodes: no lease is lost, and the cluster always converges."""

import hashlib
import os
import random
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster_reconciler.decider import expand_shape, is_converged
from tests.kits.decider.decider_words import group, shape
from tests.kits.decider.decider_world import Step, World, encode
from tests.kits.decider.random_steps import STEPS


@pytest.mark.slow
@settings(max_examples=120)
@given(st.lists(STEPS, min_size=15, max_size=120), st.integers(0, 3))
def test_the_cluster_converges_and_leaks_no_machine_after_any_random_sequence_of_events(
    trace, count
):
    world = World()
    world.run(trace)
    before, known = world.creates, len(world.state.nodes)

    wanted = expand_shape(shape(group(count=count), generation=1000))
    world.settle(wanted)

    assert is_converged(world.state, wanted)
    assert world.leases == {(name, node.attempt) for name, node in world.state.nodes.items()}
    assert world.creates - before <= 2 * (count + known) + 2


@settings(max_examples=20)
@given(st.lists(STEPS, min_size=15, max_size=60))
def test_running_the_same_random_sequence_of_events_twice_gives_the_same_cluster_state(trace):
    first, second = World(), World()
    first.run(trace)
    second.run(trace)

    assert encode(first.state) == encode(second.state)
    assert (first.leases, first.open) == (second.leases, second.open)


def digest_of_many_traces():
    """A digest of the states that 40 random histories end in, before and after they settle."""
    draw = random.Random(5)
    digest = hashlib.sha256()
    steps = [*Step, Step.CYCLE, Step.ANSWER]
    for _ in range(40):
        world = World()
        world.run([(draw.choice(steps), draw.randrange(12)) for _ in range(50)])
        digest.update(encode(world.state))
        world.settle(world.desired)
        digest.update(encode(world.state))
    return digest.hexdigest()


@pytest.mark.process
def test_planning_does_not_depend_on_the_python_hash_seed(repository):
    found = {digest_of_many_traces()}
    script = "from tests.decider.test_random import digest_of_many_traces as d; print(d())"
    for seed in ("0", "77"):
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        done = subprocess.run(
            [sys.executable, "-c", script],
            cwd=repository,
            env=environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        )
        found.add(done.stdout.strip())

    assert len(found) == 1


@pytest.mark.parametrize(
    ("name", "instead"),
    [
        ("folding.results._mark_ambiguous", lambda node, *_: node),
        ("steps.holds_nothing", lambda _: True),
        ("steps.is_deleting", lambda _: False),
    ],
    ids=["unknown outcomes", "what a cleanup still has to do", "that a node is deleted"],
)
def test_randomized_simulations_find_bugs_planted_in_the_decision_logic(monkeypatch, name, instead):
    monkeypatch.setattr(f"cluster_reconciler.decider.{name}", instead)

    with pytest.raises(AssertionError):
        digest_of_many_traces()

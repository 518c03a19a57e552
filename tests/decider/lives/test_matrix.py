"""A task of a matrix is known by its values."""

import random
from collections import Counter

import pytest

from tests.kits.decider.lives_kit import World, grid, job

pytestmark = pytest.mark.usefixtures("quiet_log")


def running(world):
    return {node: session.boot.env["x"] for node, session in world.running.items()}


def test_inserting_a_matrix_value_starts_only_the_new_task():
    world = World(grid("a", "c"))
    world.exit("g-0")

    world.change(grid("c", "b", "a"))

    assert running(world) == {"g-1": "c", "g-2": "b"}
    assert len(world.provider.lives.started) == 3
    assert [node.values["x"] for node in world.status().nodes] == ["a", "c", "b"]


def test_a_dependent_job_neither_waits_for_a_task_removed_from_the_matrix_nor_gets_its_outputs():
    best = job("best", after=("g",))
    world = World(grid("a", "b", "c", outputs=("score",)), best)
    world.exit("g-0", "g-2")

    world.change(grid("c", outputs=("score",)), best)

    assert world.running["best-0"].life.inputs == ("/results/g-2",)
    world.exit("best-0")
    assert world.states == {"best-0": "succeeded", "g-2": "succeeded"}
    assert world.status().finished and world.status().converged
    world.order("restart", "g-0")
    assert "its row was taken out of the matrix" in world.told("refused")[-1]


def test_a_run_finishes_only_after_the_machine_of_a_task_removed_from_the_matrix_is_destroyed():
    world = World(grid("done", "slow", outputs=("saved",)))
    world.exit("g-0")

    world.change(grid("done", outputs=("saved",)))

    kinds = [event.kind for event in world.cluster.events]
    assert "destroyed" not in kinds[kinds.index("finished") :]


def test_tasks_removed_from_the_matrix_and_added_back_keep_their_results_and_saved_outputs():
    world = World(grid("done", "begun", outputs=("saved",)))
    world.exit("g-0")
    world.change(grid("other", outputs=("saved",)))

    world.change(grid("begun", "done", "other", outputs=("saved",)))

    resumes = {node: session.life.resumes for node, session in world.running.items()}
    assert resumes == {"g-1": "/results/g-1", "g-2": ""}
    assert world.states["g-0"] == "succeeded"


def test_a_task_runs_again_from_scratch_when_its_matrix_parameters_change():
    world = World(job(count=2, outputs=("saved",)))
    world.exit("g-0")

    world.change(grid("a", "b", outputs=("saved",)))

    assert running(world) == {"g-0": "a", "g-1": "b"}
    assert not any(session.life.resumes for session in world.running.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_matrix_edits_never_rerun_a_succeeded_task_or_change_a_tasks_node_name(seed):
    chance, successes, nodes = random.Random(seed), Counter(), {}
    world = World(grid("a", parallel=2, outputs=("saved",)))

    for _ in range(25):
        values = chance.sample("abcdefghijkl", chance.randint(1, 5))
        world.change(grid(*values, parallel=2, outputs=("saved",)))
        for node, value in running(world).items():
            assert value in values and nodes.setdefault(value, node) == node
            assert world.running[node].life.resumes in {"", f"/results/{node}"}
        for node, value in [*running(world).items()][: chance.randint(0, 1)]:
            successes[value] += 1
            world.exit(node)

    assert set(successes.values()) == {1} and len(set(nodes.values())) == len(nodes)

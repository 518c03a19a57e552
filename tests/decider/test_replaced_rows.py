"""The tasks of former rows keep their results, and cost no work while they are out of the matrix."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports import life_status
from cluster_reconciler.actors.reports.status import cluster_status
from cluster_reconciler.decider import IncrementalReconciler, expand_shape, reconcile
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.rules import LifeRules
from tests.kits.decider.lives_kit import World, grid


def after_rows(values, *, code=0, **keys):
    """Return a world in which each value was the only row, and its task has ended."""
    world = World(grid(values[0], retries=0, **keys))
    for value in values:
        world.change(grid(value, retries=0, **keys))
        while world.running:
            world.exit(*world.running, code=code)
    return world


@pytest.mark.parametrize("case", [{}, {"code": 1}, {"reuse": True, "parallel": 1}], ids=str)
def test_a_new_shape_has_no_former_task_planned_again(case):
    world, planner = after_rows("abcde", **case), IncrementalReconciler()
    state, old = world.cluster.state, expand_shape(world.cluster.desired)
    planner.reconcile(state, old, world.now)
    group = replace(old.shape.groups[0], matrix=({"x": "f"},))
    new = expand_shape(replace(old.shape, groups=(group,)), old)

    with patch.object(LifeRules, "decide", autospec=True, side_effect=LifeRules.decide) as decide:
        plan = planner.reconcile(state, new, world.now)

    decided = {call.args[1] for call in decide.call_args_list}
    assert decided & {f"g-{number}" for number in range(6)} == {"g-4", "g-5"}
    assert plan == reconcile(state, new, world.now)


def test_the_status_is_the_same_without_a_look_at_the_former_tasks():
    world = after_rows("abcde", code=1)
    facts = world.cluster.state, expand_shape(world.cluster.desired), world.now

    with patch.object(life_status, "results_of", return_value={}) as results_of:
        cluster_status(*facts, groups=GroupCounts.of(*facts))

    assert [node.record.logical_node_id for node in results_of.call_args.args[0]] == ["g-4"]
    assert cluster_status(*facts, groups=GroupCounts.of(*facts)) == cluster_status(*facts)


def test_a_row_that_returns_after_many_others_has_its_result_and_does_not_run_again():
    world = after_rows("abcde")

    world.change(grid("a", retries=0))

    assert world.states == {"g-0": "succeeded"}
    assert len(world.commands("g-0")) == 1


def test_a_row_that_returns_with_another_command_runs_again():
    world = after_rows("abcde")

    world.change(grid("a", command="other"))

    assert [*world.running] == ["g-0"]


def test_the_former_tasks_go_with_their_group():
    world = after_rows("abcde")

    world.change(grid("a", name="other"))

    assert [*world.cluster.state.nodes] == ["other-0"]

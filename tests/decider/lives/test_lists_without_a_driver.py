"""The public planners place the tasks of a job that lists providers as a driver does."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.testing.words import T0, group, shape
from cluster_reconciler.decider import (
    ClusterState,
    IncrementalReconciler,
    Insert,
    check_plan,
    expand_shape,
    reconcile,
)
from cluster_reconciler.decider.state import Backlog
from tests.kits.decider.lives_kit import job
from tests.kits.decider.several_providers import Several, entry, sweep

pytestmark = pytest.mark.usefixtures("quiet_log")


def incremental(state, desired, now):
    return IncrementalReconciler().reconcile(state, expand_shape(desired), now)


both_planners = pytest.mark.parametrize("planner", [reconcile, incremental])


def placed(plan):
    return [action.desired.provider for action in plan.actions if isinstance(action, Insert)]


@both_planners
@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ((entry("desk", 1), entry("lab", 2)), ["desk", "lab", "lab"]),
        ((entry("desk", 1), entry("spot", 2, wait=60)), ["desk"]),
        ((entry("desk"), entry("lab", 2)), ["desk"]),
    ],
    ids=["each entry's parallel", "an entry with a wait", "an entry that has yet to answer"],
)
def test_the_first_plan_fills_the_entries_as_the_first_cycle_does(planner, entries, expected):
    tasks = sweep(6, *entries)
    world = Several(tasks, desk=9, lab=9)
    world.cluster.step()

    plan = planner(ClusterState(), shape(tasks), world.now)

    assert placed(plan) == expected
    assert [node.record.desired.provider for node in world.cluster.state.nodes.values()] == expected


@both_planners
def test_a_plan_from_a_drivers_state_does_not_use_the_same_room_again(planner):
    tasks = sweep(6, entry("desk", 1), entry("lab", 2))
    world = Several(tasks, desk=9, lab=9)
    world.cluster.step()

    plan = planner(world.cluster.state, shape(tasks), world.now)

    assert placed(plan) == []


@both_planners
def test_a_plan_from_a_drivers_state_follows_an_edit_of_the_list(planner):
    world = Several(sweep(6, entry("desk", 1), entry("lab", 2)), desk=9, lab=9)
    world.run(1)
    wider = sweep(6, entry("desk", 1), entry("lab", 2), entry("memory", 1))

    with_a_third = planner(world.cluster.state, shape(wider, generation=2), world.now)
    without_a_list = planner(world.cluster.state, shape(job(count=6), generation=2), world.now)

    assert placed(with_a_third) == ["memory"]
    assert placed(without_a_list) == ["memory"] * 3


@both_planners
def test_a_plan_names_the_time_at_which_an_entrys_wait_is_over(planner):
    tasks = sweep(3, entry("desk", 1), entry("lab", 2, wait=60))
    world = Several(tasks, desk=9, lab=9)
    opens_at = world.now + timedelta(seconds=60)
    world.run(10)
    state = world.cluster.state

    early = planner(state, shape(tasks), world.now)
    due = planner(state, shape(tasks), opens_at)

    assert (placed(early), early.requeue_at) == ([], opens_at)
    assert placed(due) == ["lab", "lab"]


@both_planners
def test_the_backlog_of_a_job_that_has_become_a_service_holds_up_nothing(planner):
    state = ClusterState(backlogs={"g": Backlog()})

    assert placed(planner(state, shape(group()), T0)) == ["memory"]


def test_the_public_check_accepts_a_first_plan_with_a_list():
    entries = entry("desk", 1), entry("lab", 2), entry("spot", wait=60)
    desired = expand_shape(shape(sweep(6, *entries)))
    plan = reconcile(ClusterState(), desired, T0)

    check_plan(ClusterState(), desired, T0, plan)

    assert plan.held_back == ("g-3", "g-4", "g-5")

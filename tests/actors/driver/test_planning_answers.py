"""What `SelfCheckingPlanner` answers and reports if the incremental reconciler is wrong, without a driver."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.planning import QUOTED_CHARS_MAX, SelfCheckingPlanner
from cluster_reconciler.decider import IncrementalReconciler, expand_shape, reconcile
from tests.kits.decider.decider_words import (
    G0,
    T0,
    at,
    creating,
    group,
    new,
    ready,
    shape,
    state_of,
)
from tests.kits.decider.incremental_life import many

DIFFERS = "a defect: the plan of what changed is not that of all: "


class Asked(SelfCheckingPlanner):
    """A planning for some nodes, and what it has reported."""

    def __init__(self, *nodes, count=None, **options):
        self.told = []
        super().__init__(self.told.append, **options)
        self.state = state_of(*nodes)
        self.desired = expand_shape(shape(group(count=len(nodes) if count is None else count)))

    def plan(self):
        return self.decide(self.state, self.desired, T0)


def answer(patch, what, value):
    patch.setattr(IncrementalReconciler, what, lambda *_given: value)


def test_the_planner_reports_no_plan_before_the_first_planning_cycle():
    assert Asked(creating()).plan_with_held_back() is None


def test_a_warning_shows_where_the_incremental_and_full_plans_first_differ(
    monkeypatch,
):
    # given an incremental plan with the last of four actions in the second one's place
    asked = Asked(count=4)
    full = reconcile(asked.state, asked.desired, T0)
    first, second, third, last = full.actions
    answer(monkeypatch, "reconcile", replace(full, actions=(first, last, third)))
    asked.schedule_full_plan_check()
    assert (asked.plan(), asked.latest) == (full, full)

    # then the first 600 characters of each are shown
    said, meant = (
        str(replace(full, actions=rest))[:QUOTED_CHARS_MAX]
        for rest in ((last, third), (second, third, last))
    )
    assert len(meant) == QUOTED_CHARS_MAX
    assert asked.told == [
        f"{DIFFERS}after 1 equal actions it is {said}; of all nodes it is {meant}"
    ]


def test_the_incremental_planner_discards_its_cache_when_a_full_scan_gives_a_different_plan():
    # given a node that has changed without a report
    asked = Asked(creating())
    asked.plan()
    asked.state.nodes[G0] = new()
    asked.schedule_full_plan_check()
    first = asked.plan()
    assert (len(first.actions), asked.plan()) == (1, first)
    assert (asked.compared, asked.differences, len(asked.told)) == (1, 1, 1)


@pytest.mark.parametrize("found", [[], ["g-1"]])
def test_a_full_scan_corrects_the_incremental_planners_wrong_list_of_timed_out_nodes(
    found, monkeypatch
):
    asked = Asked(*reversed(many(creating(), 3)), always=True)
    answer(monkeypatch, "overdue", found)
    every = ["g-0", "g-1", "g-2"]
    assert asked.overdue(asked.state, at(120)) == every
    assert asked.told == [f"{DIFFERS}overdue are {found}; of all nodes it is {every}"]


@pytest.mark.parametrize("converged", [False, True])
def test_checking_the_incremental_planner_against_a_full_scan_detects_a_wrong_convergence_result(
    converged, monkeypatch
):
    asked = Asked(ready() if converged else creating(), always=True)
    answer(monkeypatch, "is_converged", not converged)
    assert asked.is_converged(asked.state, asked.desired) is converged
    assert asked.told == [f"{DIFFERS}converged is {not converged}; of all nodes it is {converged}"]


def test_the_plan_is_computed_from_scratch_when_the_incremental_planner_raises_an_exception(
    monkeypatch,
):
    def raising(*_given):
        raise LookupError("a slot")

    asked = Asked(creating())
    monkeypatch.setattr(IncrementalReconciler, "reconcile", raising)
    assert asked.plan() == reconcile(asked.state, asked.desired, T0)
    assert asked.told == [f"{DIFFERS}it raised LookupError('a slot')"]
    assert not asked.is_converged(asked.state, asked.desired)
    assert asked.is_converged(state_of(ready()), asked.desired)

"""Every consistent combination of facts: the row that decides, and all checks one step later.

Unlike the walk this also tries combinations that no history leads to.
"""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import (
    check_plan,
    check_state,
    expand_shape,
    reconcile,
    reconcile_node,
    row_of,
)
from cluster_reconciler.decider.node import is_steady
from cluster_reconciler.decider.state import Absence
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_walk import SHAPES, Place, moves
from tests.kits.decider.decider_words import (
    G0,
    OTHER_SPEC,
    SPEC,
    T0,
    at,
    but,
    group,
    shape,
    state_of,
)
from tests.kits.decider.product import DESIRED, STAGES, cases

NOW = at(100)


def expected_row(case):
    """The row that must decide, written independently of the table."""
    stage, life, pending, wait, wanted, unsure, cancel = case
    cleans, leasing = life.endswith("deleting"), stage in {"new", "requested"}
    if not cleans and wanted != "same":
        return {"absent": "undesired", "other": "other spec"}[wanted]
    if life == "failed":
        return "failed"
    if pending:
        return "pending"
    if cleans and leasing and not unsure:
        return "mark destroyed"
    if wait == "ahead":
        return "cleanup backoff" if cleans else "backoff"
    if not cleans:
        return STAGES[stage][1]
    if leasing:
        return "adopt create"
    if cancel != "gave way" and (unsure or stage in {"bootstrapping", "joined"}):
        return "adopt start" if unsure else "cancel"
    return "destroy"


def test_the_decision_table_selects_the_expected_rule_for_every_state_of_a_node():
    found = {case: row_of(node, DESIRED[case[4]], NOW).name for case, node in cases().items()}

    assert len(found) > 600
    assert found == {case: expected_row(case) for case in cases()}


@pytest.mark.parametrize("restart", [None, 99, 100, 101])
def test_a_node_whose_machine_was_destroyed_restarts_after_a_delay_unless_it_is_no_longer_wanted(
    restart,
):
    node = but(w.destroyed(), consecutive_failures=1, restart_at=restart and at(restart))

    assert row_of(node, None, NOW).name == "reap"
    for desired in (SPEC, OTHER_SPEC):
        expected = "await restart" if restart == 101 else "restart"
        assert row_of(node, desired, NOW).name == expected


def test_the_quick_check_that_a_node_needs_no_action_agrees_with_the_full_decision_table():
    for case, node in cases().items():
        if (desired := DESIRED[case[4]]) is not None:
            row = row_of(node, desired, NOW)
            assert is_steady(node, desired) == (row.name == "ready")


@pytest.mark.parametrize("missing", [None, Absence("not listed", T0)])
def test_the_reconcile_node_function_decides_the_same_as_the_rule_table_in_every_node_state(
    missing,
):
    for case, plain in cases().items():
        node = replace(plain, missing=missing)
        for desired in (DESIRED[case[4]], node.record.desired):
            by_table = row_of(node, desired, NOW).decide(node, desired, NOW)
            assert reconcile_node(node, desired, NOW) == by_table


@pytest.mark.slow
@pytest.mark.parametrize("wanted", DESIRED)
def test_invariants_hold_in_every_node_state_and_after_every_possible_next_step(wanted):
    groups = {"same": [group()], "other": [group(command="another command")], "absent": []}
    desired = expand_shape(shape(*groups[wanted]))
    own, index = {"same": (0, 0), "other": (1, 0), "absent": (0, 2)}[wanted]  # in `SHAPES`
    steps = 0
    for case, node in cases().items():
        if wanted == case[4]:
            state = state_of(node)
            check_plan(state, desired, NOW, reconcile(state, desired, NOW))
            record = replace(node.record, desired=SHAPES[own].nodes[G0])
            state = state_of(replace(node, record=record))
            check_state(state)
            steps += sum(1 for _ in moves(Place(state, index, NOW)))

    assert steps > 2_000

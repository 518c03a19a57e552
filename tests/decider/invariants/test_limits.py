"""The checks of limits, determinism, a dispatch and convergence fail when they must, and every plan
of the real decider passes all checks.
"""

from itertools import product

import pytest

from cluster_reconciler.decider import (
    ATTEMPT_ID_MAX,
    check_converged,
    check_plan,
    expand_shape,
    reconcile,
)
from cluster_reconciler.decider.invariants.state import check_driver_is_only_writer
from cluster_reconciler.messages import CreateLease, OperationId, OperationSucceeded
from tests.kits.decider import decider_words as w
from tests.kits.decider.broken.limits import (
    ALIKE,
    BROKEN_OTHERS,
    failures,
    looking,
    side_by_side,
    submitted,
    told,
)
from tests.kits.decider.broken.nodes import HEALTHY
from tests.kits.decider.broken.plans import NONE, ONE, OTHER, cancel_failed, exhausted
from tests.kits.decider.decider_words import SPEC, at, deleting, group, new, state_of
from tests.kits.decider.invariants_kit import assert_reported


@pytest.mark.parametrize(("says", "check"), BROKEN_OTHERS)
def test_each_invariant_violation_is_reported_with_its_expected_message(says, check):
    assert_reported(says, check)


def test_unchanged_nodes_pass_the_check_for_unexpected_modifications():
    check_driver_is_only_writer(ALIKE, dict(ALIKE.nodes))


SOUND = [
    *HEALTHY,
    lambda: deleting(w.lost()),
    lambda: w.destroyed(deleting(new())),
    lambda: w.fold(w.handing_over(), w.CLOSED),
    cancel_failed,
    looking,
]


@pytest.mark.parametrize("wanted", [ONE, NONE, OTHER], ids=["same", "none", "other"])
@pytest.mark.parametrize("seconds", [0, 1, 9, 100, 1000])
def test_plans_for_a_cluster_of_at_most_one_node_pass_the_invariant_checks(wanted, seconds):
    for nodes in ([], *([make()] for make in SOUND)):
        for state in (state_of(*nodes), exhausted(*nodes)):
            check_plan(state, wanted, at(seconds), reconcile(state, wanted, at(seconds)))
            check_converged(state, wanted)


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_plans_pass_the_invariant_checks_when_concurrent_provider_calls_are_limited(limit):
    wanted = expand_shape(w.shape(group(count=3), generation=3, limits={"memory": limit}))
    for nodes in (
        failures(0, 0, 1),
        (w.creating(), new(), looking()),
        (w.creating(), w.creating(), new()),  # more are pending than the limit allows
        (looking(), looking(), looking()),
        (w.handing_over(), w.joined(), new()),
        (w.dispatched(looking(), at(9)), looking(), w.creating()),
    ):
        state = side_by_side(nodes)
        check_plan(state, wanted, at(9), reconcile(state, wanted, at(9)))


PAIRED = [node() for node in (*HEALTHY[:18], cancel_failed, looking)]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("next_attempt", [100, ATTEMPT_ID_MAX])
@pytest.mark.parametrize("seconds", [0, 9, 100])
def test_the_plan_for_any_two_nodes_passes_the_invariant_checks(limit, next_attempt, seconds):
    wanted = expand_shape(w.shape(group(count=2), limits={"memory": limit}))
    for pair in product(PAIRED, repeat=2):
        state = side_by_side(pair, next_attempt=next_attempt)
        check_plan(state, wanted, at(seconds), reconcile(state, wanted, at(seconds)))


def test_invariant_checks_accept_valid_messages_about_a_node_whose_machine_is_being_created():
    told(w.creating(), w.GONE)()
    told(w.creating(), OperationSucceeded(OperationId(1, 1), w.LEASED))()
    submitted(w.creating(), CreateLease(SPEC))()

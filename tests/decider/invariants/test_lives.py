"""Each check for nodes with lives notices its fault, and stale actions are refused."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import Amend, ClusterState, EndLife, NextLife, transitions
from cluster_reconciler.messages import NodeIntent
from tests.kits.decider.broken.lives import BROKEN_LIVES, STOPPED, node
from tests.kits.decider.broken.provider_lists import BROKEN_LISTS


@pytest.mark.slow
@pytest.mark.parametrize(("says", "check"), BROKEN_LIVES, ids=[says for says, _ in BROKEN_LIVES])
def test_invariant_checks_catch_each_broken_rule_about_starting_and_stopping_a_nodes_command(
    says, check
):
    with pytest.raises(AssertionError, match=says):
        check()


@pytest.mark.parametrize(("says", "check"), BROKEN_LISTS, ids=[says for says, _ in BROKEN_LISTS])
def test_invariant_checks_catch_each_broken_rule_about_a_list_of_providers(says, check):
    with pytest.raises(AssertionError, match=says):
        check()


@pytest.mark.parametrize(
    ("make", "action", "why"),
    [
        (node, EndLife("g-0", 1, 2), "is not at life 2"),
        (lambda: node(**STOPPED), EndLife("g-0", 1, 1), "has ended"),
        (node, NextLife("g-0", 1, 1, 2), "may still run"),
        (node, Amend("g-0", 1, 1, None, renews=True), "may still run"),
        (
            lambda: replace(node(**STOPPED), intent=NodeIntent.DELETING),
            NextLife("g-0", 1, 1, 2),
            "its machine goes",
        ),
    ],
)
def test_stopping_or_restarting_a_nodes_command_is_refused_in_the_wrong_state(make, action, why):
    assert why in transitions.why_action_is_stale(ClusterState(nodes={"g-0": make()}), action)

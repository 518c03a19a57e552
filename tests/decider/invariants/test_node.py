"""Each check of a node fails for a node that breaks it, and passes for sound nodes.

The nodes come from the real decider and are then given a wrong fact.
"""

import pytest

from cluster_reconciler.decider import (
    ClusterState,
    check_node,
    check_state,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.broken.nodes import BESIDE, BROKEN_NODES, HEALTHY
from tests.kits.decider.decider_words import G0, new
from tests.kits.decider.invariants_kit import assert_reported


@pytest.mark.parametrize(("says", "check"), BROKEN_NODES)
def test_invariant_checks_report_each_inconsistent_node(says, check):
    assert_reported(says, check)


@pytest.mark.parametrize("make", HEALTHY)
def test_invariant_checks_accept_consistent_nodes(make):
    check_node(G0, make(), 2)
    check_state(w.state_of(make(), new(attempt=2, desired=BESIDE)))
    check_state(ClusterState())

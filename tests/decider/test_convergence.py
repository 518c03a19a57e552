"""When a cluster counts as converged."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import ClusterState, expand_shape, is_converged
from cluster_reconciler.messages import ShapeError
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import but, group, ready, shape, state_of


def test_a_cluster_is_converged_when_all_wanted_nodes_are_ready_and_no_other_node_exists():
    assert is_converged(state_of(ready()), shape(group())) is True
    assert is_converged(state_of(ready()), expand_shape(shape(group()))) is True
    assert is_converged(ClusterState(), shape()) is True


@pytest.mark.parametrize(
    "node",
    [
        w.new(),
        w.creating(),
        w.joined(),
        w.handing_over(),
        w.fold(w.handing_over(), w.CLOSED),  # ready, but its hand-over is still pending
        w.deleting(ready()),
        w.cleaned_up(),
        w.destroyed(),
        but(ready(), desired=w.OTHER_SPEC),
        but(ready(), logical_node_id="x-0"),
    ],
)
def test_a_cluster_with_a_starting_stopping_or_outdated_node_is_not_in_its_desired_state(node):
    assert is_converged(state_of(node), shape(group())) is False


def test_a_cluster_with_a_missing_or_surplus_node_is_not_converged():
    assert is_converged(state_of(ready()), shape()) is False
    assert is_converged(replace(state_of(), observed_generation=1), shape(group())) is False


def test_the_convergence_check_raises_an_error_for_a_cluster_definition_with_duplicate_groups():
    with pytest.raises(ShapeError):
        is_converged(state_of(), shape(group(), group()))

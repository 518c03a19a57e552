"""What must hold of the whole walk over the states of one node (`decider_walk`)."""

import msgspec
import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ROWS,
    Insert,
    Restart,
    expire,
    is_converged,
    observe,
    reconcile,
)
from cluster_reconciler.decider.transitions import apply
from tests.kits.decider.decider_walk import POLICY, SHAPES, deadlines, moves, walk, with_node
from tests.kits.decider.decider_words import ENDPOINT, LEASE

# The walk needs 16 s of CPU time, of which it may get a twentieth beside the other steps of CI.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_exploring_all_reachable_node_states_covers_every_decision_table_row_and_lasting_stage():
    found = walk()

    assert found.closed
    assert found.rows.keys() == {row.name for row in ROWS}
    assert len(found.places) > 8_000
    # a hand-over passes HANDED_OFF in one step
    stages = {place.node.record.stage for place in found.places.values() if place.node}
    assert stages == set(m.NodeStage) - {m.NodeStage.HANDED_OFF}


def test_computing_a_nodes_next_states_does_not_mutate_its_current_state():
    for place in list(walk().places.values())[::25]:
        before = msgspec.json.encode(place)
        list(moves(place))

        assert msgspec.json.encode(place) == before


@pytest.mark.parametrize("wanted", range(len(SHAPES)), ids=["as it is", "another spec", "none"])
def test_a_cluster_converges_from_each_sampled_starting_state_if_no_further_provider_call_fails(
    wanted,
):
    for found in list(walk().places.values())[wanted::12]:
        place = replace(found, wanted=wanted)
        for _ in range(60):
            if is_converged(place.state, SHAPES[wanted]):
                break
            place = _friendly_step(place, SHAPES[wanted])
        assert is_converged(place.state, SHAPES[wanted]), found


def _friendly_step(place, wanted):
    node, now = place.node, place.now
    if node is not None and node.pending is not None and node.pending.deadline > now:
        answer = m.OperationSucceeded(node.pending.id, _good(node.pending))
        return _at(place, observe(node, answer, now, POLICY))
    if node is not None and (judged := expire(node, now, POLICY)) is not node:
        return _at(place, judged)
    plan = reconcile(place.state, wanted, now)
    if plan.actions:
        [action] = plan.actions
        allocated = isinstance(action, Insert | Restart)
        return _at(place, apply(node, action, now, POLICY), allocated)
    if node.active_bootstrap is not None and node.record.swactor is None:
        join = m.SwactorJoined(node.active_bootstrap, "swactor")
        if (joined := observe(node, join, now, POLICY)) is not node:
            return _at(place, joined)
    assert plan.requeue_at is not None, f"nothing to do, and nothing to wait for: {place}"
    ahead = [due for due in deadlines(node) if due is not None and due > now]
    return replace(place, now=min([plan.requeue_at, *ahead]))


def _at(place, node, allocated=0):
    return replace(
        place, state=with_node(place.state, node, place.state.next_attempt_id + allocated)
    )


def _good(pending):
    look = pending.adopt_only
    return {
        m.OperationKind.CREATE_LEASE: m.LeaseAbsent() if look else m.LeaseCreated(LEASE),
        m.OperationKind.LOOKUP_ENDPOINT: m.EndpointLookup(ENDPOINT),
        m.OperationKind.START_BOOTSTRAP: (
            m.BootstrapAbsent() if look else m.BootstrapStarted(pending.id.sequence)
        ),
        m.OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED: m.BootstrapConvergenceAccepted(),
        m.OperationKind.CANCEL_BOOTSTRAP: m.BootstrapCancelled(),
        m.OperationKind.DESTROY_LEASE: m.LeaseDestroyed(),
    }[pending.kind]


@pytest.mark.parametrize(
    "judgement", ["folding.results.is_live", "folding.failures.is_live", "steps.holds_nothing"]
)
def test_the_exhaustive_search_of_node_states_finds_bugs_planted_in_the_decision_logic(
    monkeypatch, judgement
):
    monkeypatch.setattr(f"cluster_reconciler.decider.{judgement}", lambda _node: True)

    with pytest.raises(AssertionError):
        walk.__wrapped__(5_000)

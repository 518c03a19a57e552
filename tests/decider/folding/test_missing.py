"""A machine that a listing lacks: its node goes on until a direct look agrees with the listing."""

from datetime import timedelta

import pytest

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ClusterState,
    expand_shape,
    expire,
    is_converged,
    reconcile,
    refusal,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import MISSING, POLICY, answered, at, but, fold, next_step

ABSENT = m.LeaseAbsent()
NO_ANSWERS = [
    w.failed("no answer"),
    w.AMBIGUOUS,
    w.ATTEMPT_ENDING,
    w.failed("withdrawn", not_run=True),
    m.LeaseAbsent(conclusive=False),
    m.BootstrapCancelled(),
]
GOING_ON = pytest.mark.parametrize("node", [w.ready(), w.bootstrapping()], ids=["ready", "joining"])


def missed(node, now=w.T0):
    return fold(node, MISSING, now)


def looked_for(node, now=w.T0):
    """A direct look at its machine is pending."""
    return w.dispatched(missed(node, now), now)


def test_nodes_stay_ready_while_the_provider_checks_whether_their_machines_still_exist():
    wanted = expand_shape(w.shape(w.group(count=6)))
    specs = enumerate(wanted.nodes.items(), start=1)
    ready = {
        name: but(w.ready(), attempt=n, desired=s, logical_node_id=name) for n, (name, s) in specs
    }
    state = ClusterState(1, 100, {name: missed(node) for name, node in ready.items()})

    plan = reconcile(state, wanted, at(1))

    assert all(node.record.ready for node in state.nodes.values())
    assert [action.effect.command for action in plan.actions] == [m.LookupEndpoint(w.LEASE)] * 6
    assert not is_converged(state, wanted)


@GOING_ON
@pytest.mark.parametrize("endpoint", [None, w.ENDPOINT, m.LocalEndpoint("elsewhere")])
def test_a_node_returns_to_normal_once_the_provider_finds_its_missing_machine(node, endpoint):
    asked = looked_for(node)

    found = answered(asked, m.EndpointLookup(endpoint), at(5))

    assert found == but(node, next_operation_sequence=asked.next_operation_sequence)


@GOING_ON
def test_a_node_is_lost_when_its_provider_neither_lists_its_machine_nor_finds_it_by_direct_lookup(
    node,
):
    gone = answered(looked_for(node), ABSENT, at(5))

    reason = "not listed, and a direct look does not find it either"
    assert (gone.record.failed_reason, gone.record.failed_at) == (reason, at(5))
    assert next_step(gone) == "BeginDelete"


@GOING_ON
@pytest.mark.parametrize("answer", NO_ANSWERS, ids=str)
def test_an_inconclusive_check_that_a_machine_still_exists_is_retried_and_is_not_a_failure(
    node, answer
):
    asked = looked_for(node)

    unsure = answered(asked, answer, at(1))

    assert unsure == but(asked, pending=None, next_effect_at=at(3))
    assert next_step(unsure, 3) == "LookupEndpoint"


def test_a_node_stays_ready_when_the_check_that_its_machine_exists_times_out_and_is_retried():
    late = expire(looked_for(w.ready()), at(120), POLICY)

    assert late.record.ready
    assert late.retry.consecutive_failures == 0
    assert next_step(late, 1000) == "LookupEndpoint"


@pytest.mark.parametrize(
    ("asked_at", "retry_after", "again_at"),
    [(1, None, 3), (10, None, 20), (3600, None, 3660), (10, 5, 20), (10, 300, 310)],
)
def test_failing_checks_that_a_machine_still_exists_are_retried_with_growing_delays_up_to_a_maximum(
    asked_at, retry_after, again_at
):
    after = None if retry_after is None else timedelta(seconds=retry_after)
    node = w.dispatched(missed(w.ready()), at(asked_at))

    unsure = answered(node, m.EffectError("busy", retry_after=after), at(asked_at))

    assert unsure.retry.next_effect_at == at(again_at)


@pytest.mark.parametrize(
    ("node", "step"),
    [
        (w.leased(), "LookupEndpoint"),
        (w.reachable(), "StartBootstrap"),
        (w.joined(), "BootstrapConvergenceObserved"),
    ],
    ids=["leased", "reachable", "joined"],
)
def test_a_node_continues_its_startup_while_its_machine_is_missing_from_the_providers_list(
    node, step
):
    assert next_step(missed(node)) == step


def test_a_missing_machine_is_still_looked_up_after_its_node_becomes_ready():
    node = answered(missed(w.handing_over()), w.ACCEPTED)

    assert node.record.ready
    assert next_step(node) == "LookupEndpoint"


def test_a_booting_node_fails_when_both_the_providers_list_and_a_direct_lookup_miss_its_machine():
    gone = answered(missed(w.looking_up()), ABSENT)

    assert "a direct look does not find it either" in gone.record.failed_reason


@pytest.mark.parametrize(
    ("node", "reason"),
    [
        (w.creating(), "the node has no machine yet"),
        (missed(w.ready()), "it says nothing new"),
        (w.lost(w.ready()), "it has failed already: gone"),
        (w.deleting(w.ready()), "the node is being deleted already"),
    ],
    ids=["creating", "missing", "lost", "deleting"],
)
def test_a_redundant_or_irrelevant_report_of_a_missing_machine_is_ignored(node, reason):
    assert refusal(node, MISSING) == reason


def test_a_node_whose_machine_is_already_suspected_missing_fails_at_once_when_reported_lost():
    assert fold(missed(w.ready()), w.GONE).record.failed_reason == "gone"


def test_a_provider_that_cannot_tell_whether_a_machine_still_exists_is_asked_again_after_a_delay():
    unsure = answered(looked_for(w.ready()), m.LeaseAbsent(conclusive=False), at(10))

    assert unsure.retry.next_effect_at == at(20)


def test_a_failed_machine_lookup_causes_no_backoff_for_a_node_that_is_being_deleted():
    node = answered(w.deleting(looked_for(w.ready())), w.failed("no answer"), at(10))

    assert node.retry.next_effect_at is None

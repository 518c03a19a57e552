"""Each check of a change fails for a change that breaks it, and passes for those of the decider.

In a row a broken change is the node before, and the node after or the facts that have changed.
"""

import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import check_step
from tests.kits.decider import decider_words as w
from tests.kits.decider.broken.steps import BROKEN_STEPS, after_restart, changing
from tests.kits.decider.decider_words import (
    answered,
    at,
    but,
    deleting,
    dispatched,
    fold,
    new,
    ready,
)
from tests.kits.decider.invariants_kit import assert_reported


@pytest.mark.slow
@pytest.mark.parametrize(("says", "check"), BROKEN_STEPS)
def test_invariant_checks_report_each_invalid_state_change(says, check):
    assert_reported(says, check)


def failed_cancel(node):
    """The node after its cancel, or the search for its session, has failed for a minute."""
    return dispatched(answered(node, w.failed(), at(9)), at(100), None)


LOOKING_FOR_START = dispatched(deleting(w.unsure_start()), at(9), None)
KEPT = fold(fold(w.starting(), w.JOINED), w.CLOSED)
STREAMED = fold(w.bootstrapping(), w.seen(m.BootstrapStage.CREATED, 3, 3))
LATELY_READY = but(ready(), failures_before_ready=3)
FAILED_BEFORE = w.with_failures(w.handing_over(), 4)

HEALTHY = [
    (None, lambda _: new(100)),
    (w.lost_and_gone(), lambda _: after_restart()),
    (w.lost_and_gone(), lambda _: after_restart(1)),
    (w.destroyed(), lambda _: but(new(100), started_at=at(0))),
    (w.destroyed(), lambda _: None),
    (w.creating(), deleting),
    (w.cleaned_up(), w.destroyed),
    (new(), dispatched),
    (w.reachable(), dispatched),
    (deleting(w.leased()), dispatched),
    (w.creating(), lambda node: answered(node, w.LEASED)),
    (w.looking_up(), lambda node: answered(node, m.EndpointLookup(w.ENDPOINT))),
    (w.looking_up(), lambda node: answered(node, m.LeaseAbsent())),
    (w.bootstrapping(), lambda node: fold(node, w.JOINED)),
    (w.handing_over(), lambda node: answered(node, w.ACCEPTED)),
    (w.handing_over(), lambda node: fold(node, w.CLOSED)),
    (KEPT, lambda node: answered(node, w.STARTED)),
    (ready(), lambda node: fold(node, w.MISSING)),
    (w.missing(), dispatched),
    (dispatched(w.missing()), lambda node: answered(node, m.EndpointLookup())),
    (dispatched(w.missing()), lambda node: answered(node, m.LeaseAbsent())),
    (dispatched(w.missing()), lambda node: answered(node, w.failed())),
    (ready(), w.lost),
    (w.lost(ready()), deleting),
    (but(w.handing_over(), under_repair=True), lambda node: answered(node, w.ACCEPTED)),
    (but(w.creating(), under_repair=True), lambda node: answered(node, w.failed())),
    (LATELY_READY, w.lost),
    (LATELY_READY, lambda node: w.lost(node, at(1000))),
    (FAILED_BEFORE, lambda node: answered(node, w.ACCEPTED)),
    (w.destroying(), lambda node: answered(node, m.LeaseDestroyed())),
    (w.cancelling(), lambda node: answered(node, w.failed())),
    (failed_cancel(w.cancelling()), lambda node: answered(node, m.LeaseDestroyed(), at(100))),
    (failed_cancel(LOOKING_FOR_START), lambda node: answered(node, m.LeaseDestroyed(), at(100))),
    (STREAMED, lambda node: fold(node, w.seen(m.BootstrapStage.CREATED, 5, 5))),
    (fold(w.cancelling(), w.CLOSED), lambda node: answered(node, m.BootstrapCancelled())),
    (
        deleting(dispatched(w.unsure_create(), at(9))),
        lambda node: answered(node, w.failed(), at(9)),
    ),
    (dispatched(w.unsure_start(), at(9)), lambda node: answered(node, w.failed(), at(9))),
    (deleting(w.bootstrapping()), lambda node: fold(node, w.seen(m.BootstrapStage.CANCELLED))),
]


@pytest.mark.parametrize(("old", "step"), HEALTHY, ids=range(len(HEALTHY)))
def test_valid_node_state_transitions_pass_the_invariant_checks(old, step):
    changing(old, step(old))()


def test_adding_a_node_with_the_next_unused_attempt_number_passes_the_invariant_checks():
    check_step(w.state_of(), w.state_of(new(100), next_attempt=101))


def test_the_invariant_check_after_a_state_change_skips_unchanged_nodes():
    broken = but(new(attempt=2), lease=w.LEASE)
    before = replace(w.state_of(w.creating()), nodes={w.G0: w.creating(), "b-0": broken})

    check_step(before, replace(before, nodes={w.G0: w.leased(), "b-0": broken}))

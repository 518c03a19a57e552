"""Lost nodes are replaced a few at a time, so that one wrong report never empties a group."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.folding.observe import why_ignore_report
from cluster_reconciler.decider.invariants.limits import check_limits
from cluster_reconciler.decider.limits import awaits_confirmation
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    answered,
    at,
    but,
    deleting,
    destroyed,
    dispatched,
    lost,
)
from tests.kits.decider.incremental_life import Life, many, named, told

LOST = lost(w.ready())
REPAIRED = deleting(LOST)
GONE = destroyed(answered(dispatched(REPAIRED), m.LeaseDestroyed()))


def wanted(life, count, share, generation=2, command=""):
    group = replace(w.group(count=count, command=command), repair_share=share)
    return expand_shape(w.shape(group, generation=generation), life.desired)


def begun(plan):
    """The nodes whose cleanup begins."""
    return [name for action, name in told(plan) if action == "BeginDelete"]


def of_three(first):
    """Of three nodes one may be replaced at a time: g-0 is, the others are lost as well."""
    return Life(named(first, 0), named(LOST, 1), named(LOST, 2), next_attempt=4)


@pytest.mark.parametrize(
    ("count", "share", "at_once"),
    [(1, 1 / 3, 1), (2, 1 / 3, 1), (6, 1 / 3, 2), (6, 0, 1), (6, 1, 6), (100, 0.29, 29)],
)
def test_the_repair_share_setting_limits_how_many_lost_nodes_are_replaced_at_once(
    count, share, at_once
):
    life = Life(*many(LOST, count), next_attempt=count + 1)
    life.desired = wanted(life, count, share)

    plan = life.plan(1)

    assert len(begun(plan)) == at_once
    assert len(plan.held_back) == count - at_once


def test_replacing_a_lost_node_counts_against_the_concurrent_repair_limit_until_the_new_node_is_ready():
    life = of_three(REPAIRED)
    assert begun(life.plan()) == []
    life.put(named(GONE, 0))
    assert begun(life.plan(1)) == []
    [restart] = life.plan(1).actions
    new = w.applied(life.nodes["g-0"], restart, at(1))

    life.put(but(w.handing_over(), under_repair=new.under_repair, **_identity(new)))
    assert begun(life.plan(1)) == []

    life.put(answered(life.nodes["g-0"], w.ACCEPTED, at(1)))
    assert begun(life.plan(1)) == ["g-1"]


def _identity(node):
    record = node.record
    return {"desired": record.desired, "logical_node_id": record.logical_node_id}


@pytest.mark.parametrize(
    ("node", "answer", "seconds"),
    [
        (dispatched(REPAIRED), w.failed("no answer"), 1),
        (dispatched(REPAIRED), m.LeaseDestroyed(confirmed=False), 60),
        (but(w.creating(), under_repair=True), w.failed("sold out"), 1),
        (but(w.starting(), under_repair=True), w.failed("no shell"), 1),
    ],
    ids=["cleanup fails", "cleanup takes long", "create fails", "start fails"],
)
def test_a_failed_repair_of_one_lost_node_does_not_block_the_repair_of_the_next(
    node, answer, seconds
):
    life = of_three(node)
    assert "g-1" not in begun(life.plan(seconds))

    life.put(answered(life.nodes["g-0"], answer, at(seconds)))

    assert "g-1" in begun(life.plan(seconds))


def test_cleaning_up_a_lost_node_holds_back_other_repairs_for_the_first_minute():
    still_there = answered(dispatched(REPAIRED), m.LeaseDestroyed(confirmed=False), at(59))

    assert begun(of_three(still_there).plan(59)) == []


def test_the_limit_on_replacing_lost_nodes_does_not_apply_to_updates_removals_or_failed_startups():
    # a new command, fewer nodes, and attempts that were never ready
    life = Life(*many(LOST, 6), next_attempt=7)
    life.desired = wanted(life, 6, 0, command="another")
    assert len(begun(life.plan())) == 6

    life = Life(*many(LOST, 6), next_attempt=7)
    life.desired = wanted(life, 2, 0)
    assert begun(life.plan()) == ["g-0", "g-2", "g-3", "g-4", "g-5"]

    life = Life(*many(lost(w.joined()), 6), next_attempt=7)
    assert len(begun(life.plan())) == 6


def test_lost_nodes_waiting_for_repair_are_replaced_as_soon_as_the_concurrent_repair_limit_is_raised():
    life = Life(*many(LOST, 3), named(w.ready(), 3), next_attempt=5)
    life.dispatch(life.plan())
    assert begun(life.plan()) == []

    life.desired = wanted(life, 4, 1)

    assert begun(life.plan()) == ["g-1", "g-2"]


def test_a_provider_call_can_still_time_out_while_its_node_awaits_repair():
    overtaken = w.fold(w.handing_over(), w.CLOSED)  # ready, but its hand-over is pending
    life = Life(named(REPAIRED, 0), named(lost(overtaken), 1), next_attempt=3)
    life.dispatch(life.plan())

    plan = life.plan()

    assert plan.held_back == ("g-1",)
    assert plan.requeue_at == at(120)


@pytest.mark.parametrize(("ids_left", "cleaned"), [(1, []), (0, ["g-1", "g-2"])])
def test_lost_nodes_that_can_never_be_replaced_are_cleaned_up_at_once(ids_left, cleaned):
    nodes = named(GONE, 0), named(LOST, 1), named(LOST, 2)

    life = Life(*nodes, next_attempt=ATTEMPT_ID_MAX - ids_left)

    plan = life.plan(1)

    assert begun(plan) == cleaned
    check_limits(life.state, life.desired, plan)


def test_removing_a_group_deletes_lost_nodes_that_were_waiting_for_repair():
    life = of_three(REPAIRED)
    life.plan()
    assert life.incremental.groups_awaiting_repair() == {"g"}

    life.desired = expand_shape(w.shape(w.group("other"), generation=2), life.desired)

    assert begun(life.plan()) == ["g-1", "g-2"]
    assert life.incremental.groups_awaiting_repair() == set()


def test_the_limit_on_concurrent_repairs_of_lost_nodes_applies_to_each_group_separately():
    life = Life(*many(LOST, 3), next_attempt=4)
    life.desired = expand_shape(w.shape(w.group("large", 9), w.group(count=3), generation=2))

    assert begun(life.plan()) == ["g-0"]


def test_a_new_node_delayed_by_the_provider_call_limit_is_not_reported_as_awaiting_repair():
    repairing = but(w.creating(), under_repair=True)
    life = Life(*many(repairing, 2), named(w.new(), 2), in_flight=2, next_attempt=4)

    assert life.plan().held_back == ("g-2",)
    assert life.incremental.groups_awaiting_repair() == set()


def test_no_group_waits_to_replace_lost_nodes_once_the_limit_on_concurrent_repairs_is_removed():
    life = of_three(REPAIRED)
    life.plan()

    life.desired = wanted(life, 3, 1)
    life.plan()

    assert life.incremental.groups_awaiting_repair() == set()


# -- confirmed losses -----------------------------------------------------------------------------

CONFIRMED = w.fold(LOST, m.MachineGone())


@pytest.mark.parametrize(("share", "at_once"), [(1 / 3, 6), (0.333, 1), (0.5, 3), (0, 1)])
def test_only_the_default_repair_share_lets_confirmed_losses_pass(share, at_once):
    life = Life(*many(CONFIRMED, 6), next_attempt=7)
    life.desired = wanted(life, 6, share)

    plan = life.plan(1)

    assert len(begun(plan)) == at_once
    check_limits(life.state, life.desired, plan)


@pytest.mark.parametrize(
    ("node", "share", "settle_s", "awaits"),
    [
        (LOST, 1 / 3, 60, True),
        (LOST, 1 / 3, 61, False),
        (LOST, 0.34, 0, False),
        (CONFIRMED, 1 / 3, 0, False),
        (REPAIRED, 1 / 3, 0, False),
        (w.ready(), 1 / 3, 0, False),
    ],
)
def test_a_loss_is_worth_confirming_only_if_it_waits_for_the_default_share_and_has_settled(
    node, share, settle_s, awaits
):
    shape = w.shape(replace(w.group(), repair_share=share))
    listed_at = LOST.ready_at + timedelta(seconds=60)

    assert awaits_confirmation(node, shape, listed_at, timedelta(seconds=settle_s)) is awaits


def test_a_waiting_node_is_replaced_when_its_own_loss_is_confirmed():
    life = of_three(REPAIRED)
    assert life.plan().held_back == ("g-1", "g-2")

    life.put(named(CONFIRMED, 2))

    plan = life.plan()
    assert (begun(plan), plan.held_back) == (["g-2"], ("g-1",))


def test_an_unconfirmed_loss_waits_for_the_repair_of_a_confirmed_one():
    assert begun(of_three(deleting(CONFIRMED)).plan()) == []


def test_confirmed_losses_stop_waiting_when_the_repair_share_returns_to_its_default():
    life = Life(*many(CONFIRMED, 3), next_attempt=4)
    life.desired = wanted(life, 3, 0)
    life.dispatch(life.plan())
    assert begun(life.plan()) == []

    life.desired = wanted(life, 3, 1 / 3, generation=3)

    assert begun(life.plan()) == ["g-1", "g-2"]


@pytest.mark.parametrize(
    ("node", "code"),
    [
        (w.ready(), m.Refusal.NOT_APPLICABLE),
        (lost(w.joined()), m.Refusal.NOT_APPLICABLE),
        (REPAIRED, m.Refusal.NOT_APPLICABLE),
        (CONFIRMED, m.Refusal.NOTHING_NEW),
    ],
    ids=["running", "never ready", "being deleted", "confirmed"],
)
def test_a_confirmation_is_ignored_unless_it_is_news_about_a_waiting_node(node, code):
    assert why_ignore_report(node, m.MachineGone()).code is code

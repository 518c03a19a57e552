"""The embedding program's verdicts, and its orders that name an attempt."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group
from cluster_reconciler.decider import Ending, JobResult, Life
from cluster_reconciler.decider.orders.verdicts import (
    ReadinessVerdicts,
    bind_restart_to_attempt,
    is_request_stale,
)
from cluster_reconciler.messages import EndCause, NodeLost, OrderNodes, ShapeError, SwactorJoined
from tests.kits.decider.lives_kit import World, job

pytestmark = pytest.mark.usefixtures("quiet_log")


def starting_service():
    """A node whose command has been started, and that has not joined."""
    ready = World(group()).node("g-0")
    return replace(ready, active_bootstrap=5, record=replace(ready.record, swactor=None))


def test_a_service_joins_once_after_the_program_has_reported_its_process_ready():
    node = starting_service()
    verdicts = ReadinessVerdicts()
    assert verdicts.pop_join_report(node, restarts=0) is None

    verdicts.record_ready(node, restarts=0)

    assert verdicts.pop_join_report(node, restarts=0) == SwactorJoined(5, "g-0/1")
    assert verdicts.pop_join_report(node, restarts=0) is None


def test_a_verdict_does_not_count_for_the_next_process():
    node = starting_service()
    verdicts = ReadinessVerdicts()

    verdicts.record_ready(node, restarts=0)

    assert verdicts.pop_join_report(node, restarts=1) is None


def test_a_verdict_about_a_node_that_has_joined_is_not_kept():
    verdicts = ReadinessVerdicts()

    verdicts.record_ready(World(group()).node("g-0"), restarts=0)

    assert verdicts.pop_join_report(starting_service(), restarts=0) is None


def test_only_a_services_own_claim_to_have_joined_is_overruled():
    joined = SwactorJoined(5, "itself")

    assert ReadinessVerdicts().should_ignore_join(starting_service(), 1, joined)
    assert not ReadinessVerdicts().should_ignore_join(starting_service(), 1, NodeLost("gone"))
    assert not ReadinessVerdicts().should_ignore_join(World(job()).node("g-0"), 1, joined)


def ended(result, **fields):
    return Life(1, has_run=True, end=Ending(EndCause.EXIT, None, result=result), **fields)


RUNS = Life(1, may_run=True, has_run=True)
IN_SETUP = Life(2, is_setup=True, may_run=True, has_run=True)


@pytest.mark.parametrize(
    ("verb", "fields", "life", "expected"),
    [
        ("restart", {}, RUNS, False),
        ("restart", {"attempt": 2}, RUNS, True),
        ("restart", {"restarts": 1}, RUNS, True),
        ("stop", {}, ended(JobResult.SUCCEEDED), True),
        ("stop", {}, ended(JobResult.FAILED), False),
        ("restart", {}, ended(JobResult.FAILED), True),
        ("restart", {}, replace(ended(JobResult.FAILED), result=JobResult.FAILED), False),
        ("ready", {}, IN_SETUP, True),
    ],
)
def test_an_order_is_late_once_the_process_that_it_names_is_over(verb, fields, life, expected):
    world = World(job())
    node = replace(world.node("g-0"), life=life)
    order = OrderNodes(verb, ("g-0",), **{"attempt": 1} | fields)

    assert is_request_stale(order, node, world.cluster.expanded, restarts=0) is expected


def test_an_attempt_of_a_group_is_refused():
    desired = World(group()).cluster.expanded

    with pytest.raises(ShapeError, match="exactly one node, not a group"):
        is_request_stale(OrderNodes("restart", ("g",), attempt=1), None, desired, restarts=0)


def test_a_restart_ends_the_whole_attempt_unless_it_names_a_process():
    order = OrderNodes("restart", ("g-0",), attempt=1)

    assert bind_restart_to_attempt(order).unfit == ("g-0",)
    assert bind_restart_to_attempt(replace(order, restarts=0)).unfit == ()

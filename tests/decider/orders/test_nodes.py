"""What an order about nodes changes."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider.notices import Ordered
from cluster_reconciler.decider.orders.nodes import (
    apply_node_request,
    cancel_unstarted_jobs,
    reset_nodes_for_rerun,
)
from cluster_reconciler.decider.revision import UNCHANGED
from cluster_reconciler.decider.state import is_asked_to_move
from cluster_reconciler.messages import OrderNodes, ShapeError
from cluster_reconciler.messages.service_version import ServiceVersion
from tests.kits.decider.lives_kit import World, grid, job, service
from tests.kits.decider.situations import empty, revised, situation_of

pytestmark = pytest.mark.usefixtures("quiet_log")


def after(situation, verb, *names):
    return apply_node_request(situation, OrderNodes(verb, names)).offer.desired


def test_removing_a_node_leaves_a_gap_and_raises_the_generation():
    desired = after(empty(shape(group(count=3))), "remove", "g-1")

    assert ([*desired.nodes], desired.shape.generation) == (["g-0", "g-2"], 2)
    with pytest.raises(ShapeError, match="the nodes of g are g-0, g-2"):
        after(empty(desired.shape), "stop", "g-1")


WITH_A_CLIENT = shape(group(count=3), service("client", env={"DB": "address:g-1"}), job("train"))


def test_a_node_beyond_those_whose_addresses_are_used_can_be_removed():
    desired = after(empty(WITH_A_CLIENT), "remove", "g-2")

    assert desired.members["g"] == ("g-0", "g-1")


@pytest.mark.parametrize(
    ("names", "says"),
    [
        ((), "nothing to remove"),
        (("g",), "g is a group"),
        (("g-3",), "there is no node 'g-3'"),
        (("train-0",), "it is a job; cancel it instead"),
        (("g-1",), "env DB of group client refers to its address"),
        (("g-0", "g-2"), "the count of g must stay above 1"),
    ],
)
def test_a_removal_that_the_shape_cannot_express_is_refused(names, says):
    with pytest.raises(ShapeError, match=says):
        after(empty(WITH_A_CLIENT), "remove", *names)


def test_a_setting_starts_the_cancelled_tasks_that_have_it():
    cancelled = after(empty(shape(grid("a", "b"))), "cancel", "g")

    offer = apply_node_request(empty(cancelled.shape), OrderNodes("start", ("x=b",))).offer

    assert [*offer.desired.nodes] == ["g-1"]
    assert [*offer.notices] == [Ordered(OrderNodes("start", ("g-1",)))]


def test_a_job_that_has_begun_is_not_withdrawn():
    world = World(job())

    assert cancel_unstarted_jobs(situation_of(world), ("g-0",)) == (UNCHANGED, [])


def test_a_group_that_has_reached_max_failures_does_not_keep_another_from_restarting():
    world = World(job(count=3, retries=0, max_failures=1, parallel=1), job("other"))
    world.exit("g-0", code=1)

    desired = after(situation_of(world), "restart", "other")

    assert [*desired.shape.restarts] == ["other-0"]


def test_a_running_step_can_be_restarted_although_the_repeat_of_the_step_before_has_failed():
    world = World(job("first", retries=0), job("second", after=("first",)))
    world.exit("first-0")
    world.order("restart", "first")
    world.exit("first-0", code=1)

    desired = after(situation_of(world), "restart", "second")

    assert "second-0" in desired.shape.restarts


def test_running_anew_forgets_the_finished_jobs_and_repeats_a_stale_setup():
    world = World(job(), service("server", setup="prepare"))
    world.exit("g-0", "server-0")
    order = replace(OrderNodes("anew", ("g",)), stale=("server-0",))
    assert world.node("server-0").life.set_up

    revision = reset_nodes_for_rerun(situation_of(world), order)

    assert revision.forgotten == ["g-0"]
    assert revised(revision)["server-0"].life.set_up == ""


NEW_MACHINES = OrderNodes("restart", ("g",), new_machine=True)


@pytest.mark.parametrize("later", [("restart", "g"), ("move",)], ids=["restart", "end of a drain"])
def test_a_request_for_new_machines_outlasts_a_later_order(later):
    situation = situation_of(World(service(count=2)))
    asked = situation._replace(desired=apply_node_request(situation, NEW_MACHINES).offer.desired)

    desired = after(asked, *later)

    nodes = situation.state.nodes.values()
    assert [is_asked_to_move(node, desired.shape) for node in nodes] == [True, True]


@pytest.mark.parametrize(("code", "is_replaced"), [("old", False), ("edited", True)])
def test_an_undone_version_cancels_a_pending_replacement_unless_the_code_is_old(code, is_replaced):
    # given two nodes with the same code, which wait for new machines with other inputs
    good, broken = (ServiceVersion(inputs={"model": word}) for word in ("good", "broken"))
    situation = situation_of(World(service(count=2)))
    nodes = situation.state.nodes
    for name, node in nodes.items():
        nodes[name] = replace(node, life=replace(node.life, code="old"), version=good)
    order = replace(NEW_MACHINES, versions={"g": broken})
    asked = situation._replace(desired=apply_node_request(situation, order).offer.desired)

    order = OrderNodes("restart", ("g-0",), {"g": code}, new_machine=True, versions={"g": good})
    desired = apply_node_request(asked, order).offer.desired

    assert [is_asked_to_move(node, desired.shape) for node in nodes.values()] == [True, is_replaced]


def test_a_request_for_new_machines_is_refused_for_a_job():
    with pytest.raises(ShapeError, match="only for services, and g-0 belongs to a job"):
        apply_node_request(situation_of(World(job())), NEW_MACHINES)

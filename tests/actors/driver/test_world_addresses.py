"""Whole clusters whose nodes name other nodes."""

from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.actors.reports.events import EventKind, state_word
from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.providers.common.node_spec import JOIN_AFTER, build_keeper_spec
from tests.kits.decider.broken.addresses import group
from tests.kits.driver.addresses import Hosts
from tests.kits.driver.driver_kit import texts
from tests.kits.trace.replay_kit import proved, trace_world


def world_of(*groups):
    desired = shape(*groups or (group("s"), group("w", 3, S="s-0")))
    desired = replace(desired, limits={"memory": m.ProviderLimits(1)})
    return SteppingWorld(desired, retry=NO_JITTER, providers=lambda now: [Hosts(now)])


def workers(world):
    """What the nodes of `w` have in common: state, wait, restarts, failure and address."""
    given = {node: context.env.get("S") for node, (_, context) in world.provider.starts.items()}
    [common] = {
        (state_word(n), n.waits_for, n.restarts, bool(n.last_failure), given.get(n.node))
        for n in world.cluster.status().nodes
        if n.group == "w"
    }
    return common


def test_a_node_waits_without_a_machine_until_its_dependency_has_an_address():
    world = world_of()
    world.provider.script.start().never_join(times=None)
    world.run(7200)
    assert workers(world) == ("starting", "s-0 to be running", 0, False, None)
    assert {identity.node for identity in world.live} <= {"s-0"}

    world.provider.script.clear()
    world.run(700)
    assert workers(world) == ("running", None, 0, False, "a")


def test_dependent_nodes_keep_running_when_a_node_restarts_at_the_same_address():
    world = world_of()
    world.settle()
    world.lose("s-0")
    world.run(60)
    assert world.cluster.converged
    assert workers(world) == ("running", None, 0, False, "a")


def test_a_change_of_a_nodes_address_restarts_the_nodes_that_use_the_address(tmp_path):
    world = world_of(group("token"), group("w", 3, S="token-0", API_KEY="token-0"))
    writer = trace_world(world, tmp_path / "trace", NO_JITTER)
    world.settle()

    world.provider.host = "b"
    world.lose("token-0")
    world.run(60)

    assert workers(world) == ("running", None, 1, False, "b")
    said = "the address of token-0 has changed from a to b; restarting"
    assert texts(world.cluster, EventKind.WARNING) == [said] * 3
    writer.close()
    assert proved(tmp_path / "trace").state == world.cluster.state


def test_a_node_whose_start_is_unconfirmed_is_replaced_when_its_dependency_gets_a_new_address():
    world = world_of(group("s"), group("w", S="s-0"))
    world.provider.script.start(node="w-0").lose_reply()
    world.settle()
    world.provider.host = "b"
    world.lose("s-0")
    world.run(60)
    assert workers(world) == ("running", None, 1, True, "b")


def test_a_lost_node_that_others_depend_on_is_replaced_despite_the_limit_on_concurrent_repairs():
    # Given w-1 with the only place for repairs
    world = world_of(group("w", 3, S="w-0"))
    world.settle()
    assert workers(world) == ("running", None, 0, False, "a")
    world.lose("w-1")
    world.lose("w-2")
    world.settle()
    assert world.cluster.plan.held_back == ("w-2",)

    # When the node that it needs is lost too
    world.provider.host = "b"
    world.lose("w-0")
    world.run(60)

    assert workers(world) == ("running", None, 1, True, "b")


def test_a_node_address_that_looks_like_a_secret_reference_is_passed_to_other_nodes_as_plain_text():
    world = world_of(group("s"), group("w", TOKEN_SERVER="s-0"))
    world.provider.host = "env:HOME"
    world.settle()

    session, context = world.provider.starts["w-0"]
    assert session.boot.env == context.env == {"TOKEN_SERVER": "env:HOME"}
    assert build_keeper_spec(session, context, run_name="", join_after=JOIN_AFTER)["secrets"] == []

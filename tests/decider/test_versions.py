"""A node whose version differs from its service's applied one is outdated."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import ClusterState, expand_shape, is_converged, reconcile
from cluster_reconciler.decider.incremental import IncrementalReconciler
from cluster_reconciler.decider.versions import is_served_by_others, partly_named_services
from cluster_reconciler.messages import OrderNodes
from cluster_reconciler.messages.service_version import ServiceVersion
from tests.kits.decider.lives_kit import World, job, service, shape

OLD, NEW = (ServiceVersion({"MODE": word}, {"model": word}) for word in ("old", "new"))
ENV = {"M": "plain-env:MODE"}


def world_with(version, *, is_plain=False, **keys):
    group = service(count=2, env=ENV, inputs={"model": "/model"}, **keys)
    if is_plain:
        group = replace(group, boot=replace(group.boot, lifecycle=None))
    world = World(replace(group, count=0))
    order(world, "scan", version=version)
    world.change(group)
    return world


def order(world, verb, *names, version):
    world.cluster.tell(OrderNodes(verb, names, versions={"g": version}))
    world.settle()


def nodes_of(world):
    return {name: world.node(name) for name in ("g-0", "g-1")}


def versions_of(world):
    return [node.version for node in nodes_of(world).values()]


@pytest.mark.parametrize("keys", [{}, {"together": True}, {"is_plain": True}])
def test_all_nodes_restart_with_a_new_version(keys):
    world = world_with(OLD, **keys)

    order(world, "update", "g", version=NEW)

    assert versions_of(world) == [NEW, NEW]
    assert [node.restarts for node in world.status().nodes] == [1, 1]
    assert world.status().converged


def test_only_the_first_start_renews_the_inputs_and_the_setup_runs_again():
    world = world_with(OLD, setup="prepare")
    world.exit("g-0", "g-1")

    order(world, "update", "g", version=NEW)
    world.exit("g-0", "g-1")

    starts = [one.session for one in world.provider.lives.started if one.identity.node == "g-0"]
    assert [(one.life.is_setup, one.life.renewed, one.plain_values["MODE"]) for one in starts] == [
        (True, (), "old"),
        (False, (), "old"),
        (True, ("model",), "new"),
        (False, (), "new"),
    ]


def test_an_undone_version_restarts_only_the_node_that_got_it():
    world = world_with(OLD, max_unavailable=1)
    order(world, "update", "g", version=NEW)
    assert versions_of(world) == [NEW, OLD]

    order(world, "update", "g", version=OLD)

    assert versions_of(world) == [OLD, OLD]
    assert len(world.commands("g-1")) == 1


def test_a_waiting_node_that_crashes_keeps_its_version():
    world = world_with(OLD, max_unavailable=1)
    order(world, "update", "g", version=NEW)

    world.exit("g-1", code=1)
    world.run(2)

    assert len(world.commands("g-1")) == 2 and world.running["g-1"].plain_values == OLD.variables


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_lost_node_with_an_old_version_does_not_wait_for_its_repair(is_plain):
    world = world_with(OLD, is_plain=is_plain, max_unavailable=1)
    world.provider.auto_join = False
    world.lose("g-0")
    world.lose("g-1")
    world.run(10)
    waiting = world.node("g-1").attempt

    order(world, "update", "g", version=NEW)

    assert world.node("g-1").attempt != waiting and versions_of(world) == [NEW, NEW]


def test_an_unknown_version_restarts_nothing_until_it_changes(monkeypatch):
    monkeypatch.setenv("MODE", "old")
    world = world_with(ServiceVersion())

    order(world, "scan", version=OLD)
    order(world, "scan", version=NEW)
    assert versions_of(world) == [OLD, OLD] and len(world.commands()) == 1

    order(world, "scan", "g", version=NEW)
    assert versions_of(world) == [NEW, NEW] and len(world.commands()) == 2


def test_a_takeover_keeps_each_version_of_an_unfinished_update():
    world = world_with(OLD, max_unavailable=1)
    order(world, "update", "g", version=NEW)

    world.take_over()

    assert versions_of(world) == [NEW, OLD]


def test_a_replica_is_served_by_others_only_while_one_is_ready():
    world = world_with(OLD)

    world.exit("g-1", code=1)

    nodes = nodes_of(world)
    assert [is_served_by_others(node, nodes) for node in nodes.values()] == [False, True]


def test_both_planners_count_a_ready_node_with_an_old_version_as_unconverged():
    world, planner = world_with(OLD, is_plain=True), IncrementalReconciler()
    state = ClusterState(nodes=nodes_of(world))
    desired = expand_shape(replace(world.wanted.shape, versions={"g": NEW}))

    assert planner.reconcile(state, desired, world.now) == reconcile(state, desired, world.now)

    assert not planner.is_converged(state, desired) and not is_converged(state, desired)


@pytest.mark.parametrize(
    ("kind", "names", "kept"),
    [
        (service, ["g-1"], {"g"}),
        (service, ["g-0", "g-1"], set()),
        (service, ["g", "g-1"], set()),
        (job, ["g-1"], set()),
        (lambda count: service(count=count, together=True), ["g-1"], set()),
    ],
)
def test_a_service_keeps_its_code_if_only_some_of_its_nodes_restart(kind, names, kept):
    assert partly_named_services(names, expand_shape(shape(kind(count=2)))) == kept

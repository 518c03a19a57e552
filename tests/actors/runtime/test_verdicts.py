"""The program's verdicts about nodes, and its orders that name an attempt."""

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, ShapeRefused
from cluster_reconciler.actors.testing.world import SteppingWorld
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S, until


def shape_of(**keys):
    return ClusterShape(groups=(Group("g", command="serve", provider="memory", **keys),))


def world_of(*, is_judged=False, **keys):
    return SteppingWorld(shape_of(**keys), membership="host" if is_judged else "nodes")


def node_after(world, seconds=5):
    world.run(seconds)
    return world.cluster.status().nodes[0]


@pytest.mark.parametrize(
    "keys", [{}, {"outputs": "x", "restart": "always", "restart_on": "new-machine"}]
)
def test_a_service_without_a_verdict_is_replaced_and_a_late_verdict_is_ignored(keys):
    world = world_of(is_judged=True, **keys)
    first = node_after(world)
    assert (first.ready, first.wait_kind) == (False, "verdict") and first.until

    second = node_after(world, 1000)

    assert "has not called report_ready" in "".join(world.cluster.story("g-0"))
    assert not world.cluster.report_ready("g-0", first.attempt) and not node_after(world).ready
    assert world.cluster.report_ready("g-0", second.attempt) and node_after(world).ready


@pytest.mark.parametrize("end", ["end_command", "restart"])
def test_each_process_on_the_same_machine_needs_its_own_verdict(end):
    world = world_of(is_judged=True, setup="install")
    cluster, attempt = world.cluster, node_after(world).attempt
    cluster.end_command("g-0")  # The setup succeeds.
    assert node_after(world).wait_kind == "verdict"
    assert cluster.report_ready("g-0", attempt) and node_after(world).ready

    getattr(cluster, end)("g-0")
    world.run(5)

    assert [event.attempt for event in cluster.events if event.kind == "restarted"] == [attempt]
    assert not cluster.report_ready("g-0", attempt, restarts=0)
    assert not cluster.report_lost("g-0", attempt, restarts=0)
    assert node_after(world).wait_kind == "verdict"
    assert cluster.report_ready("g-0", attempt) and node_after(world).ready


def test_a_verdict_that_comes_before_the_start_is_kept():
    world = world_of(is_judged=True)
    world.provider.script.create("g-0").refuse("sold out")

    assert world.cluster.report_ready("g-0", node_after(world, 0.1).attempt)

    assert node_after(world).ready


def test_a_job_needs_no_verdict_and_a_late_order_does_not_repeat_its_success():
    world = world_of(is_judged=True, restart="never")
    assert node_after(world).ready
    world.provider.exit(world.identity("g-0"))

    assert not world.cluster.restart("g-0", attempt=node_after(world).attempt)

    assert node_after(world).result == "succeeded"


@pytest.mark.parametrize("keys", [{}, {"restart_on": "same-machine"}, {"restart": "on-failure"}])
@pytest.mark.parametrize("first", ["restart", "report_lost"])
def test_late_orders_spare_the_successor(keys, first):
    world = world_of(**keys)
    cluster, attempt = world.cluster, node_after(world).attempt
    assert getattr(cluster, first)("g-0", attempt=attempt)
    successor = node_after(world)

    for order in (cluster.restart, cluster.stop_nodes, cluster.cancel, cluster.report_lost):
        assert not order("g-0", attempt=attempt) and not order("g-9", attempt=attempt)

    assert successor.ready and node_after(world) == successor


def test_the_count_of_restarts_tells_apart_the_processes_on_one_machine():
    world = world_of(restart_on="same-machine")
    attempt = node_after(world).attempt
    world.provider.exit(world.identity("g-0"), code=1)
    world.run(5)

    assert not world.cluster.restart("g-0", attempt=attempt, restarts=0)
    assert world.cluster.restart("g-0", attempt=attempt, restarts=1)

    node = node_after(world)
    assert (node.attempt, node.restarts) == (attempt, 2)


def test_verdicts_that_cannot_work_are_refused():
    world = world_of()
    attempt = node_after(world).attempt

    with pytest.raises(ShapeRefused, match="membership"):
        world.cluster.report_ready("g-0", attempt)
    with pytest.raises(ShapeRefused, match="one node"):
        world.cluster.restart("g", attempt=attempt)
    with pytest.raises(ValueError, match="whole number"):
        world.cluster.report_lost("g-0", str(attempt))


@pytest.mark.process
@pytest.mark.parametrize("keys", [{}, {"setup": "true"}])
def test_a_real_node_waits_for_its_verdict_and_again_after_a_takeover(tmp_path, monkeypatch, keys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    shape = ClusterShape(groups=(Group("g", command="sleep 1000", **keys),))
    options = {"membership": "host", "store": tmp_path / "store", "debug_invariants": True}

    def judged(name):
        providers = [ProcessProvider(join_after=0.05, unattended=120)]
        cluster = Cluster.start(shape, providers=providers, trace=tmp_path / name, **options)
        until(lambda: "it has connected" in "".join(cluster.story("g-0")))
        until(lambda: cluster.status().nodes[0].wait_kind == "verdict")
        assert cluster.report_ready("g-0", cluster.status().nodes[0].attempt)
        return cluster, cluster.wait_converged(DEADLINE_S).nodes[0].attempt

    first, attempt = judged("first")
    first.close(drain=False)
    second, kept = judged("second")
    second.close()

    assert kept == attempt
    proved(tmp_path / "second")

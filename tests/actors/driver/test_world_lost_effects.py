"""A stepped cluster: lost and late replies, lagging lists, and machines that vanish."""

from datetime import timedelta
from functools import partial

import pytest

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.runtime.monitors.leases import MachineListMonitor
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import NodeIntent
from tests.kits.driver.driver_kit import World, texts
from tests.kits.internals import attempt_count, operation_count


def leases(world):
    return {node_id: world.node(node_id).record.lease.lease_id for node_id in world.ready}


@pytest.mark.parametrize("late", [121, 300, 3000])
def test_a_create_call_that_returns_after_its_deadline_causes_no_duplicate_machine(late):
    world = World()
    world.slow(world.script.create(), seconds=late, late_reply=True)
    world.run(late + 60)
    assert (leases(world), world.made()) == ({"g-0": "memory-7-g-0-1"}, 1)
    assert world.cluster.converged


@pytest.mark.parametrize(
    ("fault", "arguments", "then", "seconds"),
    [
        ("lose_reply", (), "start_bootstrap", 1),
        ("fail_after_effect", (RuntimeError("after"),), "start_bootstrap", 1),
        ("fail_after_effect", (SystemExit("killed"),), "start_bootstrap", 1),
        ("fail_after_effect", (GeneratorExit(),), "start_bootstrap", 1),
        ("fail", (ConnectionResetError("reset"),), "create_lease", 5),
    ],
    ids=["lost reply", "exception", "exit", "generator exit", "not made"],
)
def test_a_machine_request_with_an_unknown_outcome_is_retried_only_after_looking_for_the_machine(
    fault, arguments, then, seconds
):
    world = World(3)
    getattr(world.script.create("g-1"), fault)(*arguments)
    world.settle()
    assert world.ready == {"g-0", "g-2"}
    world.run(seconds)
    assert world.cluster.converged
    assert (world.made("g-1"), world.node("g-1").retry.consecutive_failures) == (1, 0)
    calls = [call.kind.value for call in world.calls() if call.identity.node == "g-1"]
    assert calls[:3] == ["create_lease", "find_lease", then]


@pytest.mark.parametrize("lost", [False, True])
def test_reconciling_repeatedly_while_the_providers_machine_list_lags_creates_only_one_machine(
    lost,
):
    world = World(settle_time=timedelta(seconds=4))
    world.provider.read_lag = timedelta(seconds=3)
    if lost:
        world.script.create().lose_reply()
    for _ in range(50):
        world.run(0.02)
        world.cluster.trigger()
    world.run(20)
    assert (world.cluster.converged, world.made()) == (True, 1)


def test_a_machine_that_dies_before_it_can_be_reached_is_replaced():
    # given machines that can be reached after 5 s, and the first two vanish after 4 s
    world = World(2)
    world.provider.endpoint_delay = timedelta(seconds=5)
    world.settle()
    for identity in sorted(world.live):
        world.after(4, partial(world.provider.remove, identity))
    world.run(30)
    assert world.cluster.converged
    assert {world.node(node_id).attempt for node_id in ("g-0", "g-1")} == {3, 4}
    gone = "failed: its provider says that its machine is gone; its id at the provider:"
    assert texts(world.cluster, EventKind.FAILED) == [
        f"{gone} memory-7-{name} (restart 1 in 1 s)" for name in ("g-0-1", "g-1-2")
    ]


def test_the_status_says_why_a_machine_died_in_its_bootstrap():
    reason = "exit code 255: address space exhausted"
    world = World()
    world.script.start("g-0", 1).never_join()
    world.settle()
    first = world.identity("g-0")
    world.run(4)
    world.provider.lose(first, "exit code 255: address space exhausted")
    world.provider.remove(first)
    world.settle()
    [status] = world.cluster.status().nodes
    assert status.last_error == reason

    world.run(10)
    [status] = world.cluster.status().nodes
    assert (status.ready, status.attempt, status.last_error) == (True, 2, None)
    assert status.last_failure.reason == reason


@pytest.mark.parametrize("raises", [False, True])
def test_removing_a_node_whose_machine_is_already_gone_needs_at_most_one_retry(raises):
    world = World()
    world.settle()
    assert world.provider.remove(world.identity("g-0"))
    if raises:
        world.script.destroy().refuse("404 not found")
    world.scale(0)
    world.run(1)
    assert world.cluster.state.nodes == {}


@pytest.mark.parametrize("alive", [False, True])
def test_a_node_whose_machine_is_no_longer_listed_is_replaced_unless_the_node_is_known_to_be_alive(
    alive,
):
    world, warnings = World(4), {}
    world.settle()
    check = MachineListMonitor(
        world.provider,
        world.cluster.desired.run_id,
        timedelta(seconds=30),
        ManualClock(world.now),
        known=lambda: {
            world.identity(node_id): lease_id for node_id, lease_id in leases(world).items()
        },
        is_alive=lambda _identity: alive,
        missing=lambda identity, reason: world.lose(identity.node, reason),
        warn=lambda topic, text: warnings.update({topic: text}),
    )
    before = leases(world)
    world.provider.remove(world.identity("g-1"))
    for _ in range(2):
        world.run(30)
        check.check_once()
    world.cluster.drive()
    assert world.cluster.status().converged is alive
    world.run(5)
    replaced = {node_id for node_id, _ in before.items() ^ leases(world).items()}
    assert (replaced, world.made()) == ((set(), 4) if alive else ({"g-1"}, 5))
    assert world.cluster.converged
    assert ("g-1" in (warnings["dispute with memory"] or "")) is alive


def test_scaling_to_zero_removes_both_ready_nodes_and_nodes_that_are_still_starting():
    # given two ready nodes, two without an endpoint, and one whose create is running
    world = World(5)
    for node_id in ("g-2", "g-3"):
        world.script.lookup(node_id).not_yet(looks=None)
    world.slow(world.script.create("g-4"), seconds=40, late_reply=True)
    world.run(5)
    assert (world.ready, len(world.live)) == ({"g-0", "g-1"}, 5)
    world.scale(0)
    world.run(40)
    assert (world.live, world.cluster.converged) == (frozenset(), True)
    assert world.cluster.state.nodes == {}
    assert (attempt_count(world.executors), operation_count(world.executors)) == (0, 0)


@pytest.mark.parametrize("late_reply", [False, True])
def test_a_node_deleted_while_its_machine_is_being_created_waits_for_the_machine_and_destroys_it(
    late_reply,
):
    world = World(settle_time=timedelta(seconds=10))
    world.provider.read_lag = timedelta(seconds=9)
    world.slow(world.script.create(), seconds=500, late_reply=late_reply)
    world.run(5)
    world.scale(0)
    world.run(450)
    [status] = world.cluster.status().nodes
    assert (status.intent, status.desired) == (NodeIntent.DELETING, False)
    assert status.waits_for is not None
    world.run(120)
    assert (world.cluster.converged, world.live, world.made()) == (True, frozenset(), 1)
    assert world.calls(CallKind.START_BOOTSTRAP) == ()

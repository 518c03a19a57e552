"""A stepped cluster: many failures at once, and one bad part beside good ones."""

import random
from collections import Counter
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.providers.memory import CallKind
from tests.kits.driver.driver_kit import World

pytestmark = pytest.mark.usefixtures("quiet_log")


def test_every_machine_lost_during_startup_causes_exactly_one_cleanup_and_one_replacement():
    # given four nodes that do not join, of which one vanishes every 30 s for 30 minutes
    world, dice, losses = World(4), random.Random(11), 0
    world.provider.auto_join = False
    for _ in range(60):
        world.run(30)
        if booting := [session.identity for session in world.provider.world.sessions]:
            victim = dice.choice(booting)
            world.provider.lose(victim, "preempted")
            world.provider.remove(victim)
            losses += 1
    assert losses > 20

    # when they may join
    world.provider.auto_join = True
    for session in world.provider.world.sessions:
        world.provider.join(session.identity)
    world.run(120)

    # then each loss was one failure, one cleanup and one new attempt
    kinds = (EventKind.FAILED, EventKind.DELETING, EventKind.DESTROYED, EventKind.RESTARTED)
    seen = Counter(event.kind for event in world.cluster.events)
    assert [seen[kind] for kind in kinds] == [losses] * 4
    destroyed = {call.identity for call in world.calls(CallKind.DESTROY_LEASE)}
    assert len(destroyed) == len(world.calls(CallKind.DESTROY_LEASE)) == losses
    assert (world.cluster._actor.contained, world.cluster.converged) == (0, True)
    assert world.cluster.state.next_attempt_id == 1 + 4 + losses


def test_nodes_that_the_provider_tells_to_wait_the_same_time_retry_at_different_times():
    world = World(50, retry=RetryPolicy(jitter=0.5))
    world.script.create().refuse("throttled", times=50, retry_after=timedelta(seconds=30))
    world.settle()
    due = {node.retry.next_effect_at for node in world.cluster.state.nodes.values()}
    waits = sorted((at - world.now).total_seconds() for at in due)
    assert len(waits) == 50
    assert 30 <= waits[0] < 40 < waits[-1] < 45


def test_slow_or_failing_providers_do_not_delay_the_nodes_of_a_healthy_provider():
    counts = {"slow": 70, "picky": 70, "good": 5}
    groups = [replace(group(kind, count), provider=kind) for kind, count in counts.items()]
    world = SteppingWorld(
        shape(*groups),
        retry=NO_JITTER,
        providers=lambda now: [MemoryProvider(kind, now=now) for kind in counts],
    )
    slow, picky, _good = world.providers
    world.slow(slow.script.create(), seconds=600, times=None)
    picky.script.create().refuse("template t-1 is not valid", times=None)
    world.settle()
    assert world.ready == {f"good-{index}" for index in range(5)}
    world.run(30)
    errors = {n.last_error for n in world.cluster.status().nodes if n.group == "picky"}
    assert errors == {"template t-1 is not valid"}
    world.close()


def test_deleting_a_node_cancels_the_queued_retry_of_its_machine_request():
    # given a create that is refused after its deadline, and a second one behind it
    world = World()
    world.slow(world.script.create(), seconds=130)
    world.provider.capacity = 0
    world.run(125)
    assert len(world.executors.running) == 1

    # when the node is deleted, and there is room only after that
    world.scale(0)
    world.run(6)
    world.provider.capacity = None
    world.run(300)
    assert (world.cluster.state.nodes, world.made()) == ({}, 0)
    assert len(world.calls(CallKind.CREATE_LEASE)) == 1


def test_a_single_warning_is_given_when_more_nodes_are_lost_than_may_be_replaced_at_once():
    world = SteppingWorld(shape(group(count=6)))
    world.settle()

    for number in range(6):
        world.lose(f"g-{number}")
    world.run(60)

    told = [event.text for event in world.cluster.events if event.kind == "warning"]
    assert told == [
        "many nodes of g were lost: some restart later, as limited by the group's repair_share"
    ]
    assert len(world.ready) == 6


def test_removing_a_node_under_repair_lets_the_next_lost_node_be_repaired_right_away():
    world = SteppingWorld(shape(group(count=2)))
    world.settle()
    for node in ("g-1", "g-0"):
        world.lose(node)
        world.settle()

    world.cluster.update_desired(shape(group(count=1), generation=2))
    world.run(5)

    assert world.ready == {"g-0"}

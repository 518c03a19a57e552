"""Random lives whose status is checked after every message.

The expected status comes from the messages, the events and the shape, and not from the code that
makes the status.
"""

import re
import threading
from datetime import timedelta

import pytest
from msgspec.structs import replace

import cluster_reconciler.messages as m
from cluster_reconciler.actors.embedding.cluster import Cluster
from cluster_reconciler.actors.reports.details import UNANSWERED_MAX, nodes_with_details
from cluster_reconciler.actors.reports.events import EventKind, short_failure_cause
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.driver.driver_kit import World
from tests.kits.driver.random_life import Life, told
from tests.kits.internals import forget_events
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.usefixtures("quiet_log")


class Witness:
    """Follows the messages and events of a life, and knows what a status must say."""

    def __init__(self):
        self.ready, self.members = set(), set()
        self.failing = {}
        """The reason of the latest failure, until the node is ready or gone."""
        self.failed = {}
        """The same, until the node is gone."""

    def hear(self, message):
        match message:
            case m.NodeObserved(node, attempt, m.SwactorJoined()):
                self.members.add((node, attempt))
            case m.NodeObserved(node, attempt, m.NodeLost()):
                self.members.discard((node, attempt))

    def follow(self, events):
        for event in events:
            match event.kind:
                case EventKind.READY:
                    self.ready.add(event.node)
                    self.failing.pop(event.node, None)
                case EventKind.FAILED | EventKind.RETRY:
                    text = event.text.removeprefix("failed: ")
                    reason = re.split(r" \(restart |, next try in |; its id at the provider", text)[
                        0
                    ]
                    self.failing[event.node] = self.failed[event.node] = reason
                    if event.kind is EventKind.FAILED:
                        self.ready.discard(event.node)
                case EventKind.DELETING:
                    self.ready.discard(event.node)
                case EventKind.REAPED:
                    self.failing.pop(event.node, None)
                    self.failed.pop(event.node, None)


def _cause(reason):
    return reason and short_failure_cause(reason)


def complaints(status, wanted, witness, *, at_rest):
    """What is wrong in the status.  `at_rest`: neither a message nor a cycle is waiting."""
    nodes, counts = {node.node: node for node in status.nodes}, status.counts
    names = {f"{g.group_id}-{i}" for g in wanted.groups for i in range(g.count)}
    ready = {name for name, node in nodes.items() if node.ready}
    there = counts.ready + counts.starting + counts.replacing + counts.backing_off + counts.missing
    wrong = {
        "the wanted nodes": {name for name, node in nodes.items() if node.desired} != names,
        "the sum of the counts": {counts.wanted, there} != {len(names)},
        "the leaving nodes": counts.leaving != len(nodes) - len(names),
        "the ready nodes": ready != witness.ready or counts.ready != len(ready & names),
    }
    for name, node in nodes.items():
        history = node.last_failure and node.last_failure.reason
        waits, wakes = node.waits_for is not None and not node.ready, status.requeue_at
        wrong |= {
            f"{name}: error": _cause(node.last_error) != witness.failing.get(name),
            f"{name}: last failure": _cause(history) != witness.failed.get(name),
            f"{name}: failures": (node.last_error is None) != (node.consecutive_failures == 0),
            f"{name}: stage": node.ready and (node.stage, node.intent) != ("dormant", "active"),
            f"{name}: no member": node.ready and (name, node.attempt) not in witness.members,
            f"{name}: waits without an end": waits and node.until is None,
            f"{name}: nothing wakes it": waits
            and at_rest
            and not (node.until and wakes and status.at < wakes <= node.until),
        }
    return [what for what, is_wrong in wrong.items() if is_wrong]


@pytest.mark.slow
def test_cluster_status_agrees_with_an_independent_model_after_every_message_of_a_random_run():
    stages = set()
    for seed in range(3, 15):
        life, witness, found = Life(seed), Witness(), []

        def check_status(message, cluster=life.world.cluster, witness=witness, found=found):
            witness.hear(message)
            witness.follow(cluster.events)
            forget_events(cluster)
            status = cluster.status()
            stages.update(node.stage for node in status.nodes)
            at_rest = cluster.depth == 0 and not cluster.queued
            found.extend(complaints(status, cluster.desired, witness, at_rest=at_rest))

        life.world.cluster.after_message = check_status
        with told(life):
            life.live(60)
            assert found == []
    assert stages | {m.NodeStage.HANDED_OFF} == set(m.NodeStage)


def test_the_test_helper_that_verifies_cluster_status_notices_each_deliberately_wrong_field():
    # given the status of a ready node and of one that fails
    world = World(2)
    world.script.create("g-1").refuse("sold out", times=None)
    world.settle()
    witness, honest = Witness(), world.cluster.status()
    witness.follow(world.cluster.events)
    ready, failing = honest.nodes

    def found(status):
        return complaints(status, world.cluster.desired, witness, at_rest=True)

    assert found(honest) == ["g-0: no member"]
    witness.members.add(("g-0", 1))
    assert found(honest) == []
    for lie in (
        {"counts": replace(honest.counts, ready=2)},
        {"counts": replace(honest.counts, leaving=1)},
        {"nodes": (ready,)},
        {"nodes": (replace(ready, ready=False), failing)},
        {"nodes": (replace(ready, last_error="sold out"), failing)},
        {"nodes": (ready, replace(failing, last_error=None))},
        {"nodes": (ready, replace(failing, last_failure=None))},
        {"nodes": (ready, replace(failing, until=None))},
        {"nodes": (ready, replace(failing, until=honest.at))},
        {"requeue_at": None},
    ):
        assert found(replace(honest, **lie)), lie


def test_an_unresponsive_provider_does_not_block_the_cluster_status():
    # given two providers, of which one never returns details
    never = threading.Event()

    class Silent(MemoryProvider):
        def describe_node(self, _identity):
            never.wait()

    class Talking(MemoryProvider):
        def describe_node(self, identity):
            return {"name": str(identity)}

    providers = [Silent("silent"), Talking("talking")]
    groups = [replace(group(p.kind[0]), provider=p.kind) for p in providers]
    with Cluster.start(shape(*groups), providers=providers) as cluster:
        cluster.internals.calls.wait_converged(1, DEADLINE_S)
        quick = cluster.status(details=False)
        spans = [timedelta(milliseconds=100)] + [timedelta(milliseconds=10)] * 10
        told = [
            [node.details for node in nodes_with_details(quick, providers, span)] for span in spans
        ]
        stuck = [t for t in threading.enumerate() if t.name.startswith("describe-silent-")]
        of_a_namesake, _ = nodes_with_details(quick, [Talking("silent")])
        never.set()

    # then its details are missing, and few threads wait for it
    name = {"name": "run 7, node t-0, attempt 2"}
    assert [node.details for node in quick.nodes] == [{}, {}]
    assert told[0] == [{"details": "the provider did not answer within 0.1 s"}, name]
    assert told[-1] == [{"details": "not asked: 4 earlier questions are unanswered"}, name]
    assert len(stuck) == UNANSWERED_MAX
    # and another cluster's provider of the same kind is still asked
    assert of_a_namesake.details == {"name": "run 7, node s-0, attempt 1"}

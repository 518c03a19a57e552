"""The mailbox log and the events each show which provider a worker is on."""

import re

import loguru
import pytest

from cluster_reconciler import Cluster, ClusterShape, EventKind, Group, ProcessProvider
from cluster_reconciler.actors.system.mailbox import Delivery
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import NodeLost, NodeObserved

SECRET = "hunter2"


@pytest.fixture
def lines():
    """A function that returns the mailbox log's lines, without their numbers and `accepted`."""
    found = []
    loguru.logger.enable("cluster_reconciler")
    sink = loguru.logger.add(
        lambda line: found.append(
            re.sub(r"^run 1/\d+: | #\d+| -> accepted$", "", line.record["message"])
        ),
        level="TRACE",
        filter=lambda record: "mailbox" in record["extra"],
    )

    def written():
        assert logger.complete(60)
        return found

    yield written
    loguru.logger.remove(sink)


def after_a_lab_outage():
    listed = ["lab", {"name": "cloud", "stay": "5m"}]
    worker = Group("w", command=f"serve {SECRET}", env={"A": SECRET}, provider=listed)
    world = SteppingWorld(
        ClusterShape(groups=[worker]),
        providers=lambda now: [
            MemoryProvider("lab", now=now),
            MemoryProvider("cloud", now=now, price_per_hour=0.5),
        ],
    )
    world.run(60)
    world.provider.capacity = 0
    world.provider.script.create("w-0").refuse(SECRET)
    world.provider.remove(world.identity("w-0"))
    world.lose("w-0", SECRET)
    world.run(600)
    return world


def test_the_log_follows_a_worker_to_another_provider_and_has_no_secrets(lines):
    after_a_lab_outage()

    result = "driver handles ExecutorResult: w-0 attempt"
    expected = [
        "executor-w-0-1 handles PlannedEffect: w-0 attempt 1 on lab, create_lease op(1,1)",
        f"{result} 1 on lab, create_lease op(1,1), LeaseCreated",
        "driver handles NodeObserved: w-0 attempt 1 on lab, NodeLost",
        f"{result} 2 on lab, create_lease op(2,1), EffectError (definite)",
        f"{result} 3 on cloud, create_lease op(3,1), CreateDeferred ($0.50/h)",
        f"{result} 3 on cloud, create_lease op(3,2), LeaseCreated",
    ]
    assert [line for line in lines() if line in expected] == expected
    assert all(" on " in line for line in lines() if ": w-0" in line)
    assert "driver handles RoomSeen: on lab, capacity for w (full)" in lines()
    assert SECRET not in "".join(lines())


def test_a_late_message_is_not_attributed_to_the_new_provider(lines):
    world = after_a_lab_outage()

    world.cluster.tell(NodeObserved("w-0", 1, NodeLost("late")))
    world.settle()

    assert (
        "driver handles NodeObserved: w-0 attempt 1, NodeLost -> refused (other_attempt)" in lines()
    )
    assert world.cluster.events[-1].provider is None


def test_no_record_is_made_while_the_log_is_off(monkeypatch):
    made = []
    monkeypatch.setattr(logger, "is_enabled", lambda level: False)
    monkeypatch.setattr(Delivery, "full_record", lambda *arguments: made.append(arguments))

    assert after_a_lab_outage().ready == {"w-0"}
    assert not made


def test_each_event_of_a_worker_names_the_provider_of_its_attempt():
    events = after_a_lab_outage().cluster.events

    providers = {(event.attempt, event.provider) for event in events}
    assert providers == {(None, None), (1, "lab"), (2, "lab"), (3, "cloud")}


@pytest.mark.process
def test_the_output_and_the_result_of_a_real_job_name_its_provider():
    shape = ClusterShape(groups=[Group("j", command="echo hello", restart="never")])
    awaited = {EventKind.OUTPUT, EventKind.RESULT}

    with Cluster.start(shape, providers=[ProcessProvider()]) as cluster:
        for event in cluster.events(past=True):
            assert event.provider == (event.node and "process")
            awaited.discard(event.kind)
            if not awaited:
                break

    assert not awaited

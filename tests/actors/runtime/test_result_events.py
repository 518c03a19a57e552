"""The RESULT event, for each way in which a job can end."""

import time
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterShape, EventKind, Group, ProcessProvider, connect
from cluster_reconciler.actors.runtime.assembly import CLOSE_TIMEOUT
from cluster_reconciler.actors.runtime.job_tracking import JobTracking
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.messages import Drain, OrderNodes, UpdateDesired
from tests.kits.runtime.cluster_kit import first, start


def job(name, **keys):
    return Group(name, command="true", restart="never", provider="memory", **keys)


def results_after(groups, steps):
    """Take the steps, which are messages or (node, exit code), and list the reported results."""
    world = SteppingWorld(ClusterShape(groups=groups))
    world.run(5)
    for step in (*steps, Drain()):
        if isinstance(step, tuple):
            world.provider.exit(world.identity(step[0]), code=step[1])
        else:
            world.cluster.tell(step)
        world.run(5)
    events = [event for event in world.cluster.events if event.kind == "result"]
    return ", ".join(f"{e.node} {e.result}" for e in sorted(events, key=lambda e: e.node))


STEPS = job("a"), job("b", after="a")
QUEUE, GANG = (job("a", count=2, parallel=1),), (job("a", count=2, together=True),)
REMOVE = UpdateDesired(ClusterShape(groups=(job("a", count=0),)))


@pytest.mark.parametrize(
    ("groups", "steps", "expected"),
    [
        (STEPS, [("a-0", 0), ("b-0", 0)], "a-0 succeeded, b-0 succeeded"),
        (STEPS, [("a-0", 1)], "a-0 failed, b-0 skipped"),
        (STEPS, [OrderNodes("cancel", ("a",))], "a-0 cancelled, b-0 skipped"),
        (
            STEPS,
            [("a-0", 1), OrderNodes("rerun", ("a",)), ("a-0", 1)],
            "a-0 failed, a-0 failed, b-0 skipped, b-0 skipped",
        ),
        (QUEUE, [OrderNodes("cancel", ("a-1",))], "a-0 stopped, a-1 cancelled"),
        (QUEUE, [], "a-0 stopped, a-1 stopped"),
        (QUEUE, [OrderNodes("stop", ("a",))], "a-0 stopped, a-1 stopped"),
        (QUEUE, [REMOVE], "a-0 stopped, a-1 stopped"),
        (QUEUE, [("a-0", 0), REMOVE], "a-0 succeeded, a-1 stopped"),
        (GANG, [("a-0", 0), ("a-1", 0)], "a-0 succeeded, a-1 succeeded"),
        (GANG, [("a-0", 0), ("a-1", 1)], "a-0 failed, a-1 failed"),
        (GANG, [("a-0", 0)], "a-0 stopped, a-1 stopped"),
    ],
)
def test_each_end_of_a_job_is_reported_once(groups, steps, expected):
    assert results_after(groups, steps) == expected


def test_closing_on_a_slow_disk_loses_no_result(tmp_path, monkeypatch):
    def publish_slowly(self, events):
        time.sleep(CLOSE_TIMEOUT.total_seconds())
        publish(self, events)

    publish = JobTracking._publish_when_stored
    monkeypatch.setattr(JobTracking, "_publish_when_stored", publish_slowly)
    monkeypatch.chdir(tmp_path)

    with start(shape=ClusterShape(groups=(job("a"),))) as cluster:
        first(events := cluster.events(past=True), EventKind.READY)

    assert [event.result for event in events if event.result] == ["stopped"]


@pytest.mark.process
def test_a_result_comes_with_its_new_files_and_is_in_the_events_of_the_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("outputs/a-0").mkdir(parents=True)
    Path("outputs/a-0/file").write_text("old\n")
    groups = (
        Group("a", command="echo new > file", restart="never", outputs="file"),
        Group("b", command="sleep 1000", restart="never"),
    )
    options = {"providers": [ProcessProvider()], "store": RunStore(tmp_path / "store")}

    with Cluster.start(ClusterShape(groups=groups), serve="ends", **options) as cluster:
        event = next(event for event in cluster.events(past=True) if event.kind == "result")

        assert Path(event.outputs, "file").read_text() == "new\n"
        assert [entry.node for entry in RunStore(tmp_path / "store").read().resting] == ["a-0"]
        run = connect("ends")
    assert "result" not in {event.kind for event in run.events()}
    assert [
        (e.node, e.result, e.outputs) for e in run.events(steps=True) if e.kind == "result"
    ] == [
        ("a-0", "succeeded", event.outputs),
        ("b-0", "stopped", None),
    ]

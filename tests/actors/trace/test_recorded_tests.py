"""`record(path)` of a test cluster writes a trace that replays as equal, without being closed."""

from functools import partial

import pytest

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.interfaces import UpdateRetry
from cluster_reconciler.actors.testing.cluster import InvariantBroken, SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, group, op, ready, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import Reap, RetryPolicy
from tests.kits.trace.replay_kit import lines_of, proved, report
from tests.kits.trace.timeline_kit import (
    draw,
    record_failover,
    record_sweep,
    record_tight_budget,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


@pytest.fixture
def log(tmp_path):
    return tmp_path / "test.jsonl"


@pytest.mark.parametrize(
    "record",
    [record_failover, record_tight_budget, record_sweep, partial(record_sweep, reuse=True)],
)
def test_a_world_that_was_never_closed_replays_as_equal(record, log):
    world = record(log)

    replay = proved(log)

    assert replay.state.nodes == world.cluster.state.nodes
    assert replay.messages == world.cluster.handled


def test_a_cluster_without_an_executor_replays_as_equal_through_timeouts_and_deletions(log):
    cluster = SteppingCluster(shape(group(count=2)), retry=RetryPolicy(seed=5), first_attempt=9)
    cluster.record(str(log))

    cluster.scale(g=3)
    cluster.drive()
    cluster.advance(3600)
    cluster.update_retry(NO_JITTER)
    cluster.scale(g=1)
    cluster.advance(3600)

    assert proved(log).state.nodes == cluster.state.nodes


ODD_MESSAGES = [
    None,
    "hello",
    object(),
    Reap("g-0", 1),
    msg.NodeObserved("g-0", 1, "no observation"),
    msg.NodeObserved(["g-0"], "one", msg.NodeLost("x")),
    msg.NodeObserved("nobody", 1, msg.NodeLost("x")),
    msg.NodeObserved("g-0", -1, msg.NodeLost("x")),
    msg.NodeObserved("g-0", 2**70, msg.NodeLost("x")),
    msg.NodeObserved("g-0", 1, msg.NodeLost("\ud800")),
    msg.NodeObserved("g-0", 1, msg.RateObserved(float("nan"))),
    msg.NodeObserved("g-0", 1, msg.RateObserved(5)),
    msg.ExecutorResult("g-0", op(1, 1)),
    msg.ExecutorResult("g-0", None),
    msg.UpdateDesired("no shape"),
    msg.OrderNodes("restart", ["g-0"]),
    msg.RoomSeen(None, None, None),
    msg.Drain("soon"),
    msg.RunPass(),
    UpdateRetry(None),
]


@pytest.mark.parametrize("message", ODD_MESSAGES, ids=lambda message: type(message).__name__)
def test_an_injected_message_of_any_kind_leaves_a_trace_that_replays_and_is_drawn(message, log):
    cluster = SteppingCluster(shape(), retry=NO_JITTER)
    cluster.record(log)
    ready(cluster)

    cluster.tell(message)
    cluster.drive()
    cluster.advance(60)

    assert report(log).difference is None
    assert draw(log).names("g-0", "attempt")


def test_a_message_that_acts_but_cannot_be_recorded_gives_a_timeline_with_a_warning(log):
    cluster = SteppingCluster(shape(), retry=NO_JITTER)
    cluster.record(log)
    ready(cluster)

    cluster.tell(msg.OrderNodes("no such verb", ("g-0",)))
    cluster.drive()

    assert draw(log, code=1).names("events", "warning") == ["MAY BE WRONG: the replay differs"]


def test_the_trace_has_the_message_that_made_the_test_fail(log, monkeypatch):
    world = SteppingWorld(shape())
    world.cluster.record(log)
    world.settle()

    def broken(*_arguments):
        raise InvariantBroken("planted")

    with monkeypatch.context() as patch:
        patch.setattr("cluster_reconciler.actors.driver.driver.fold", broken)
        world.lose("g-0")
        with pytest.raises(InvariantBroken):
            world.settle()

    assert "planted" in lines_of(log)[-1].raised


def test_recording_to_a_file_after_the_first_step_is_refused(log):
    cluster = SteppingCluster(shape())
    cluster.drive()

    with pytest.raises(ValueError, match=r"call record\(\) before the first step"):
        cluster.record(log)

    assert not log.exists()


def test_recording_keeps_an_older_trace_and_refuses_another_file(log):
    record_tight_budget(log)
    older, notes = log.read_bytes(), log.with_name("notes")
    notes.write_text("mine")

    SteppingCluster(shape()).record(log)
    with pytest.raises(FileExistsError, match="not a trace"):
        SteppingCluster(shape()).record(notes)

    assert log.with_name("test.jsonl.1").read_bytes() == older
    assert notes.read_text() == "mine"

"""Each record of the mailbox log says what the driver has done with its message."""

from concurrent.futures import Future
from datetime import timedelta
from itertools import chain

import pytest

from cluster_reconciler import Cluster, ClusterShape, DriverDied, Group, ShapeRefused
from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver import story
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import Asked
from cluster_reconciler.actors.reports.node_waits import NodeWait
from cluster_reconciler.actors.system.mailbox import LoggedAction, MailboxRecord
from cluster_reconciler.actors.testing.cluster import DEFAULT_START, SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.support.log import logger
from tests.kits.mailbox_log import mailbox_log

SECRET = "hunter2"
OPERATION = msg.OperationId(1, 1)
LEASE = msg.LeaseCreated(msg.LeaseFacts("memory", "lease-1"), None)


@pytest.fixture
def log():
    with mailbox_log() as log:
        yield log


def shape(**keys):
    return ClusterShape(groups=[Group("w", command="serve", provider="memory", **keys)])


def running(**options):
    world = SteppingWorld(shape(), retry=NO_JITTER, **options)
    world.settle()
    return world


def results(log, message_type):
    records = (record for record in log.records if record.message_type == message_type)
    return [(record.accepted, record.refusal, record.raised) for record in records]


def actions(log, kind):
    return [action for record in log.records for action in record.actions if action.kind == kind]


def test_a_duplicate_result_is_refused_and_the_first_is_accepted(log):
    cluster = SteppingCluster(shape())
    [create] = cluster.drive()

    cluster.succeed(create, LEASE)
    cluster.succeed(create, LEASE)
    cluster.drive()

    assert results(log, "ExecutorResult") == [(True, None, ""), (False, "not_pending", "")]
    first, second = (line for line in log.lines if "ExecutorResult" in line)
    assert first.endswith("create_lease op(1,1), LeaseCreated -> accepted")
    assert second.endswith("op(1,1), LeaseCreated -> refused (not_pending)")


@pytest.mark.parametrize(
    ("message", "code"),
    [
        (msg.NodeObserved("w-0", 9, msg.NodeLost(SECRET)), "other_attempt"),
        (msg.NodeObserved("w-7", 1, msg.NodeLost(SECRET)), "unknown_node"),
        (msg.NodeObserved("w-0", 1, SECRET), "malformed"),
        (msg.NodeObserved("w-0", 1, msg.RateObserved(-1.0)), "malformed"),
        (msg.NodeObserved("w-0", 1, msg.RateObserved(1.0)), "not_applicable"),
        (msg.NodeObserved("w-0", 1, msg.BootstrapFailed(99, SECRET)), "not_running"),
        (msg.OrderNodes("restart", ("nobody",)), "invalid_request"),
        (SECRET, "unknown_type"),
        (msg.RunPass, "unknown_type"),
        (msg.NodeObserved(None, 1, msg.OutputsAbandoned()), "malformed"),
        (msg.NodeObserved("w-0", 10**5000, msg.NodeLost("")), "malformed"),
        (msg.NodeObserved("w-0", msg.NodeLost(SECRET), 1), "malformed"),
        (msg.ExecutorResult("w-0", OPERATION, None, msg.EffectError("", SECRET)), "malformed"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_refused_message_has_a_code_and_no_text_of_its_own(log, message, code):
    world = running()

    world.cluster.tell(message)
    world.settle()

    assert results(log, type(message).__name__)[-1] == (False, code, "")
    assert SECRET not in repr(log.records) + "".join(log.lines)
    assert world.cluster.story("w-0")


def test_a_report_of_the_host_program_is_refused_if_it_comes_too_late(log):
    world = running(membership="host")

    world.cluster.report_lost("w-0", 1, "silent")
    world.cluster.report_lost("w-0", 1, "silent")
    world.run(60)
    world.cluster.report_lost("w-0", 1, "silent")
    world.cluster.report_ready("w-7", 1)

    codes = [refusal for _, refusal, _ in results(log, "OrderNodes")]
    assert codes == [None, "already_ended", "other_attempt", "unknown_node"]


def test_a_nodes_own_join_is_refused_if_the_host_program_decides(log):
    running(membership="host")

    [join] = (record for record in log.records if record.outcome == "SwactorJoined")
    assert (join.accepted, join.refusal) == (False, "host_decides")


def test_a_report_that_arrives_after_a_drain_is_logged_but_is_no_event(log):
    world = running()
    world.cluster.drain()
    events = [*world.cluster.events]

    world.cluster.tell(msg.NodeObserved("w-0", 1, msg.NodeLost("it was stopped")))
    world.cluster.step()

    assert results(log, "NodeObserved")[-1][:2] == (False, "unknown_node")
    assert [*world.cluster.events] == events


def test_a_request_is_refused_after_its_sender_has_left_or_during_a_drain(log):
    world, reply = running(), Future()
    reply.cancel()

    world.cluster.tell(Asked(msg.OrderNodes("restart", ("w",)), reply))
    world.cluster.drain()
    with pytest.raises(ShapeRefused):
        world.cluster.restart("w")

    assert results(log, "OrderNodes") == [(False, "cancelled", ""), (False, "stopping", "")]


def test_a_message_whose_handler_raises_gets_one_record(log, monkeypatch):
    world = running()
    monkeypatch.setattr(Driver, "_apply_observation", lambda *_: {}[SECRET])

    world.lose("w-0")
    world.settle()

    assert results(log, "NodeObserved")[-1] == (False, None, "KeyError")
    sequences = [record.sequence for record in log.records if record.actor == "driver"]
    assert sequences == list(range(1, len(sequences) + 1))


def test_a_message_that_kills_the_driver_gets_its_record(log, monkeypatch):
    def kill(*_):
        raise SystemExit

    world = running()
    monkeypatch.setattr(Driver, "_apply_observation", kill)

    world.lose("w-0")
    with pytest.raises(DriverDied):
        world.settle()

    assert log.lines[-1].endswith("NodeLost -> raised SystemExit")


def test_a_cycle_lists_its_actions_before_the_executor_logs_the_call(log):
    running()

    insert, dispatch, call = log.records[:3]
    assert insert.actions == (LoggedAction("Insert", "w-0", 1),)
    assert dispatch.text.endswith("RunPass #2 -> Dispatch w-0 op(1,1) (create_lease)")
    assert (call.actor, call.accepted) == ("executor-w-0-1", None)


def test_a_line_names_ten_actions_and_its_record_all(log):
    SteppingCluster(shape(count=25)).step()

    assert len(log.records[0].actions) == 25
    assert log.lines[0].count("Insert") == 10
    assert "15 more" in log.lines[0]


def test_a_cycle_with_more_waits_than_the_logs_queue_holds_loses_none(log, monkeypatch):
    monkeypatch.setattr(logger._messages, "_capacity", 100)

    SteppingCluster(shape(count=500, restart="never", parallel=1)).step()

    assert (len(log.records), len(log.waits)) == (1, 499)


def test_the_waits_of_a_cycle_are_logged_although_it_raises(log, monkeypatch):
    monkeypatch.setattr(Driver, "_report_cycle", lambda *_: {}["a defect"])

    SteppingCluster(shape(count=2, restart="never", parallel=1)).step()

    assert (log.records[0].raised, log.causes("w-1")) == ("KeyError", ["parallel"])


def test_the_late_end_of_an_old_attempts_wait_leaves_the_present_one_in_the_story():
    history = story.History()

    history.add_wait(NodeWait(DEFAULT_START, "w-0", 2, msg.WaitCause.SLOT, by_provider=True))
    history.add_wait(NodeWait(DEFAULT_START, "w-0", 1, None, by_provider=True))

    assert history.story("w-0", lambda at: at)[-1].endswith("waits for a free slot on a host")


def test_a_deletion_names_its_reason(log):
    tasks = Group("j", count=2, command="work", restart="never", provider="memory")
    world = SteppingWorld(ClusterShape(groups=[*shape(count=3).groups, tasks]))
    world.settle()

    world.lose("w-0")
    world.cluster.stop_nodes("w-1")
    world.cluster.scale(w=2)
    world.end_command("j-0", 1)
    world.cluster.cancel("j-1")
    world.run(60)

    assert {action.node: action.detail for action in actions(log, "BeginDelete")} == {
        "w-0": "failed",
        "w-1": "stopped",
        "w-2": "removed",
        "j-0": "finished",
        "j-1": "cancelled",
    }
    assert ("j-0", "failed") in [(one.node, one.detail) for one in actions(log, "Conclude")]


def test_a_timer_names_the_call_that_has_timed_out(log):
    cluster = SteppingCluster(shape())
    [create] = cluster.drive()

    cluster.advance(NO_JITTER.operation_timeout)

    expired = LoggedAction("Expire", "w-0", 1, create.operation, "create_lease")
    assert actions(log, "Expire") == [expired]


def test_a_timer_names_the_node_whose_wait_has_timed_out(log):
    running(membership="host").run(NO_JITTER.join_timeout)

    assert actions(log, "Expire") == [LoggedAction("Expire", "w-0", 1, None, "wait")]


def test_the_records_of_two_clusters_with_one_run_id_can_be_told_apart(log):
    labels = {running().cluster.run_label for _ in range(2)}

    assert len(labels) == 2
    assert {(entry.run_id, entry.cluster) for entry in (*log.records, *log.waits)} == labels
    assert {line.split(":")[0] for line in log.lines} == {f"run 1/{n}" for _, n in labels}


def test_the_story_shows_a_present_wait_that_began_before_its_oldest_message(monkeypatch):
    monkeypatch.setattr(story, "REMEMBERED_MAX", 5)
    world = SteppingWorld(shape(count=2, restart="never", parallel=1), safety_tick=30)

    world.run(600)

    [line] = world.cluster.story("w-1")
    assert line.startswith("00:00:00.000     waits for its turn, because its group runs as many")


def test_a_wait_that_only_the_provider_knows_is_logged_once_and_without_its_text(log):
    class Crowded(MemoryProvider):
        polls = 0

        def send_notices_to(self, notices):
            self.notices = notices

        def lookup_endpoint(self, identity, lease):
            self.polls += 1
            self.endpoint_delay = timedelta(0)
            wait = Wait(f"{SECRET} {self.polls}", kind=msg.WaitKind.QUEUE)
            self.notices.waits(identity, wait if self.polls < 4 else None)
            return super().lookup_endpoint(identity, lease) if self.polls >= 4 else None

    provider = Crowded()
    provider.endpoint_delay = timedelta(days=1)  # However slow the create is, a poll must follow.
    retry = type(NO_JITTER)(endpoint_probe_interval=NO_JITTER.endpoint_probe_interval / 1000)

    with Cluster.start(shape(), providers=[provider], retry=retry) as cluster:
        cluster.wait_converged(60)
        told = cluster.story("w-0")

    assert [wait.cause for wait in log.waits if wait.by_provider] == ["queue", None]
    assert [line.partition("reports that it ")[2] for line in told if "reports that" in line] == [
        "waits for its turn in a queue, or a quota",
        "waits no longer",
    ]
    assert SECRET not in "".join(log.lines)


def test_the_reference_names_every_field_and_code_of_the_log(repository):
    page = (repository / "docs/reference/mailbox-log.md").read_text()
    fields = (kind.__struct_fields__ for kind in (MailboxRecord, LoggedAction, NodeWait))

    names = chain(*fields, msg.Refusal, msg.WaitCause)

    assert [name for name in names if f"`{name}`" not in page] == []


@pytest.mark.parametrize("cause", msg.WaitCause)
def test_every_cause_of_a_wait_has_a_text(cause):
    assert NodeWait(DEFAULT_START, "w-0", 1, cause, ("x",)).text.startswith("waits for ")

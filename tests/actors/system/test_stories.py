"""What is remembered of messages: what they are about, and how a story shows them."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from msgspec import Struct

import cluster_reconciler.messages as m
from cluster_reconciler.actors.driver import actor as driver_actor
from cluster_reconciler.actors.driver import story
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.describe import describe
from cluster_reconciler.actors.system.mailbox import MessageIds, message_ids
from cluster_reconciler.actors.system.text import one_line

NOW = datetime(2026, 1, 1, 12, 30, 1, 234_000, tzinfo=UTC)
NODE, ATTEMPT, SESSION = "worker-0", 3, 5
OPERATION = m.OperationId(ATTEMPT, 2)
EFFECT = m.PlannedEffect(NODE, OPERATION, m.CancelBootstrap(SESSION))
THERE = m.LocalEndpoint("/there")


class Wrapped(Struct, frozen=True):
    effect: m.PlannedEffect


class Question(Struct, frozen=True):
    message: object


class About(Struct, frozen=True):
    identity: m.AttemptIdentity


def seen(observation):
    return m.NodeObserved(NODE, ATTEMPT, observation)


def failed(reason="no", **options):
    return m.ExecutorResult(NODE, OPERATION, error=m.EffectError(reason, **options))


def actor_after(*messages):
    """A driver's actor that has handled these messages, and failed at each `ExecutorResult`."""

    def handle(message, _now):
        if isinstance(message, m.ExecutorResult):
            raise ValueError("a defect")
        return []

    driver = SimpleNamespace(handle=handle, now=NOW)
    actor = driver_actor.DriverActor(ActorSystem("test", ManualClock(NOW)), driver, None)
    for message in messages:
        actor.tell(message)
        assert actor.handle_one_message()
    return actor


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (seen(m.NodeLost("gone")), (NODE, ATTEMPT)),
        (seen(m.OperationSucceeded(OPERATION, m.LeaseAbsent())), (NODE, ATTEMPT, OPERATION)),
        (seen(m.OperationFailed(OPERATION, m.EffectError("no"))), (NODE, ATTEMPT, OPERATION)),
        (m.ExecutorResult(NODE, OPERATION, m.LeaseAbsent()), (NODE, ATTEMPT, OPERATION)),
        (EFFECT, (NODE, ATTEMPT, OPERATION)),
        (Wrapped(EFFECT), (NODE, ATTEMPT, OPERATION)),
        (About(m.AttemptIdentity(7, NODE, ATTEMPT)), (NODE, ATTEMPT)),
        (m.UpdateDesired(m.ClusterShape(7, 1, ())), ()),
        (m.Trigger(), ()),
        ("anything at all", ()),
    ],
)
def test_the_correlate_function_returns_the_node_and_attempt_and_operation_ids_of_a_message(
    message, expected
):
    assert message_ids(message) == MessageIds(*expected)


def test_node_history_lists_the_nodes_messages_and_events_along_with_any_handler_errors():
    actor = actor_after(
        m.Trigger(),
        seen(m.BootstrapFailed(SESSION, "exit 1:\nfault\x1b[2J")),
        m.NodeObserved("worker-1", ATTEMPT, m.NodeLost("gone")),
        failed("no capacity"),
    )
    actor.note(ClusterEvent(NOW, EventKind.WARNING, None, None, "of no node"))
    actor.note(ClusterEvent(NOW + timedelta(seconds=1), EventKind.WARNING, NODE, ATTEMPT, "o\ndd"))
    assert actor.story(NODE) == [
        r"12:30:01.234 NodeObserved worker-0 attempt 3: its start failed: exit 1:\nfault\x1b[2J",
        "12:30:01.234 ExecutorResult worker-0 attempt 3: op(3,2) no capacity (failed)",
        "12:30:01.234     failed: ValueError('a defect')",
        r"12:30:02.234     o\ndd",
    ]


def test_node_history_drops_its_oldest_lines_at_the_limit(monkeypatch):
    monkeypatch.setattr(story, "REMEMBERED_MAX", 3)
    actor = actor_after(*(seen(m.NodeLost(str(number))) for number in range(1, 6)))
    assert [line[-1] for line in actor.story(NODE)] == ["3", "4", "5"]


def test_a_line_of_node_history_is_truncated_and_has_control_characters_escaped():
    assert one_line("x" * 600) == "x" * 499 + "…"
    assert one_line("a\tb\u202e", 10) == r"a\tb\u202e"


@pytest.mark.parametrize(
    ("outcome", "words"),
    [
        (m.LeaseCreated(m.LeaseFacts("memory", "l-1")), "its machine has lease_id l-1"),
        (
            m.LeaseCreated(m.LeaseFacts("memory", "l-1"), THERE),
            "its machine has lease_id l-1 and can be reached",
        ),
        (m.LeaseAbsent(), "it has no machine"),
        (m.LeaseAbsent(conclusive=False), "no machine is found yet"),
        (m.EndpointLookup(), "its machine has no address yet"),
        (m.EndpointLookup(THERE), "its machine can be reached"),
        (m.BootstrapStarted(SESSION), "its start begins"),
        (m.BootstrapAbsent(), "it was not started"),
        (m.BootstrapAbsent(conclusive=False), "no start is found yet"),
        (m.BootstrapConvergenceAccepted(), "its start is complete"),
        (m.BootstrapCancelled(), "its command is stopped"),
        (m.LeaseDestroyed(), "its machine is gone"),
        (m.LeaseDestroyed(confirmed=False), "its machine is still there"),
    ],
)
def test_every_result_of_a_provider_call_has_a_readable_description(outcome, words):
    assert describe(m.ExecutorResult(NODE, OPERATION, outcome)) == f"op(3,2) {words}"
    assert describe(seen(m.OperationSucceeded(OPERATION, outcome))) == f"op(3,2) {words}"


SECRET = m.BootSpec(env={"KEY": "hunter2"}, start_swactor_command="serve --token hunter2")
SHAPE = m.ClusterShape(7, 4, (m.RunNodeGroupSpec(7, "g", "r", 2, "memory", boot=SECRET),))
CHECKING = m.BootstrapObserved(SESSION, m.BootstrapStage.BOOT_CHECKING, 7, None, "test -w .")


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (
            failed("busy", disposition=m.Disposition.AMBIGUOUS, retry_after=timedelta(seconds=3)),
            "op(3,2) busy (may have worked, again after 0:00:03)",
        ),
        (failed("withdrawn", not_run=True), "op(3,2) withdrawn (not started)"),
        (m.ExecutorResult(NODE, OPERATION), "op(3,2) without outcome or error"),
        (seen(m.OperationFailed(OPERATION, m.EffectError("no"))), "op(3,2) no (failed)"),
        (seen(m.SwactorJoined(SESSION, "me")), "it has connected, as me"),
        (seen(CHECKING), "its checks run (test -w .), stdout line 7"),
        (seen(m.BootstrapClosed(SESSION)), "its start has ended"),
        (seen(m.NodeLost("exit 1")), "lost: exit 1"),
        (seen(m.NodeMissing("not listed")), "missing: not listed"),
        (seen(m.CheckObserved(SESSION, "status 503")), "its check fails: status 503"),
        (seen(m.CheckObserved(SESSION, None)), "its check passes"),
        (seen(m.MachineGone()), "its provider confirms that its machine is gone"),
        (m.DeadlineDue(judged=True), "behind the results that had come"),
        (m.DeadlineDue(), ""),
        (m.UpdateDesired(SHAPE), "generation 4, 1 group, 2 nodes"),  # Nothing of the environment.
        (EFFECT, "op(3,2) cancel_bootstrap"),
        (Question(EFFECT), "PlannedEffect: op(3,2) cancel_bootstrap"),
        (Question(m.Trigger()), "Trigger"),
        (object, ""),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_every_message_to_the_reconcile_loop_has_a_readable_description(message, words):
    assert describe(message) == words

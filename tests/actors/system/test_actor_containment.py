"""What an actor survives, what ends it, and who is told: with and without a thread."""

import threading
from datetime import UTC, datetime

import pykka
import pytest

from cluster_reconciler.actors.system.actor import ActorStartFailed, ActorSystem, ContainedActor
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.messages import NodeLost, NodeObserved
from tests.kits.log_kit import logged
from tests.kits.waiting import DEADLINE, DEADLINE_S

START = datetime(2026, 1, 1, tzinfo=UTC)
SECRET = "hunter2-of-the-environment"


class Recorder(ContainedActor):
    """Calls a message that is a function, and remembers every other one."""

    def __init__(self, system, name):
        super().__init__(system, name)
        self.seen, self.failures, self.deaths = [], [], []
        self.watch(self.deaths.append)

    def on_receive(self, message):
        if callable(message):
            message()
        else:
            self.seen.append(message)

    def on_contained(self, message, error):
        self.failures.append((message, str(error)))
        raise RuntimeError("a hook that fails itself")


@pytest.fixture
def log():
    """The log as loguru's default sink writes it, with the values of variables."""
    with logged("TRACE", diagnose=True, backtrace=True) as lines:
        yield lines


@pytest.fixture
def system():
    system = ActorSystem("test", ManualClock(START))
    yield system
    assert (system.stop(DEADLINE), system.names()) == ((), ())


def fail():
    resolved = {"KEY": SECRET}
    raise ValueError(f"{len(resolved)} bad message")


def leave():
    raise SystemExit(3)


def is_handled(actor):
    handled = threading.Event()
    actor.tell(handled.set)
    return handled.wait(DEADLINE_S)


def test_an_actor_logs_a_handler_exception_without_local_variables_and_continues(system, log):
    actor = Recorder(system, "driver")
    actor.tell(fail)
    actor.tell("after")
    assert [actor.handle_one_message() for _ in range(3)] == [True, True, False]
    assert (actor.seen, actor.failures) == (["after"], [(fail, "1 bad message")])
    written = "".join(log)
    for line in (
        "internal error in actor driver: handling function failed; the actor keeps running",
        "ValueError: 1 bad message",
        "`on_contained` failed",
    ):
        assert line in written
    assert SECRET not in written


@pytest.mark.parametrize("threaded", [False, True])
def test_system_exit_in_an_actor_stops_only_that_actor_and_tells_its_watchers_why(system, threaded):
    # given two actors, and a watcher that raises
    dying, other = Recorder(system, "dying"), Recorder(system, "other")
    dying.watch(lambda _reason: [].remove(1))
    later = []
    dying.watch(later.append)
    if threaded:
        dying.start_contained()
        other.start_contained()

    # when a message raises SystemExit, with two messages behind it
    dying.tell(leave)
    dying.tell("behind")
    dying.tell("behind too")
    assert dying.join(DEADLINE)

    # then the watchers know why, and nothing more was handled
    reason = "actor dying died: SystemExit(3) in handling function"
    assert (dying.deaths, later, dying.seen) == ([reason], [reason], [])
    assert (dying.is_alive(), system.undelivered) == (False, 2)
    dying.watch(later.append)  # It is told at once.
    assert later == [reason] * 2

    # and the other actor goes on
    other.tell("alive?")
    assert is_handled(other) if threaded else other.handle_one_message()
    assert other.seen == ["alive?"]


def test_ctrl_c_in_an_actor_without_its_own_thread_ends_the_actor_and_propagates_to_the_caller(
    system,
):
    actor = Recorder(system, "driver")

    def interrupted():
        raise KeyboardInterrupt

    actor.tell(interrupted)
    with pytest.raises(KeyboardInterrupt):
        actor.handle_one_message()
    assert actor.ended.is_set()


def test_an_actor_that_gets_no_thread_fails_to_start_and_releases_its_name(system, monkeypatch):
    def no_thread(_self):
        raise RuntimeError("can't start new thread")

    actor = Recorder(system, "driver")
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", no_thread)
        with pytest.raises(
            ActorStartFailed, match="actor driver could not start its thread: can't start new"
        ):
            actor.start_contained()
    assert actor.deaths == ["actor driver died: it got no thread: can't start new thread"]
    Recorder(system, "driver").start_contained()


def test_an_actor_told_to_stop_handles_earlier_messages_and_later_messages_count_as_undelivered(
    system, log
):
    actor = Recorder(system, "driver")
    actor.tell("before")
    actor.stop()
    actor.tell("behind the stop")
    assert actor.join(DEADLINE)
    actor.tell("after the end")
    assert (actor.seen, actor.death, actor.deaths) == (["before"], None, [])
    assert system.undelivered == 2
    assert "str was told to actor driver, which has ended: nobody handles it" in "".join(log)


def test_messages_sent_while_an_actor_stops_are_counted_as_undelivered_unless_they_were_handled(
    system,
):
    actor, gate = Recorder(system, "busy"), threading.Barrier(5)
    actor.start_contained()

    def tell_many():
        gate.wait(DEADLINE_S)
        for number in range(250):
            actor.tell(number)

    tellers = [threading.Thread(target=tell_many) for _ in range(4)]
    for teller in tellers:
        teller.start()
    gate.wait(DEADLINE_S)
    actor.stop()
    assert actor.join(DEADLINE)
    for teller in tellers:
        teller.join(DEADLINE_S)
    assert len(actor.seen) + system.undelivered == 1000


def test_a_mailbox_backlog_logs_a_warning_each_time_it_doubles(system, log, monkeypatch):
    monkeypatch.setattr("cluster_reconciler.actors.system.actor.HIGH_WATER", 10)
    actor = Recorder(system, "slow")

    def warnings_after(messages):
        for number in range(messages):
            actor.tell(number)
        return sum("messages wait in its mailbox" in line for line in log)

    assert (warnings_after(45), actor.depth) == (3, 45)  # At 10, 20 and 40.
    while actor.handle_one_message():
        pass
    assert warnings_after(10) == 4


def test_each_actor_message_is_recorded_with_its_sender_the_mailbox_length_and_its_waiting_time():
    ticks = iter((10.0, 10.0, 10.25, 12.0, 12.5))
    system = ActorSystem("test", ManualClock(START), ticks=lambda: next(ticks))
    first, second = Recorder(system, "first"), Recorder(system, "second")
    first.tell(lambda: second.tell(NodeObserved("w-0", 3, NodeLost("gone"))))
    first.tell("behind")
    assert (first.handle_one_message(), second.handle_one_message()) == (True, True)
    mine, its = first.delivery.record(), second.delivery.record()
    assert (mine.sequence, mine.sender, mine.depth, mine.latency) == (1, "", 1, 0.25)
    assert (its.sequence, its.sender, its.depth, its.latency) == (2, "first", 0, 0.5)
    assert (its.at, its.actor, its.message_type) == (START, "second", "NodeObserved")
    assert (its.node, its.attempt, its.operation) == ("w-0", 3, None)


def test_the_actors_are_not_in_pykkas_registry(system):
    actor = Recorder(system, "driver")
    actor.start_contained()
    pykka.ActorRegistry.stop_all()
    assert is_handled(actor)

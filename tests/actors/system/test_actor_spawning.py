"""Actors on threads and stepped ones, and how a whole system ends."""

import threading
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from queue import SimpleQueue

import pytest

from cluster_reconciler.actors.system import threads
from cluster_reconciler.actors.system.actor import ActorStartFailed, ActorSystem, ContainedActor
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.executor_actor import ExecutorActor
from cluster_reconciler.actors.system.spawning import (
    THREAD_STACK_BYTES,
    SteppingSpawner,
    ThreadSpawner,
)
from tests.kits.baseline import Baseline
from tests.kits.waiting import DEADLINE, DEADLINE_S, NEVER_S, until


class Notes:
    """Writes what it is told into a list, and does what some messages say."""

    def __init__(self, name, into):
        self.name, self.into = name, into
        self.done = threading.Event()

    def handle(self, message):
        self.into.append(f"{self.name}:{message}")
        match message:
            case "fail":
                raise ValueError("contained")
            case "exit":
                raise SystemExit(1)
            case "recurse":
                _ = Endless().anything
            case "done":
                self.done.set()


class Endless:
    def __getattr__(self, name):
        return getattr(self, name + "x")


def nobody(reason):
    pytest.fail(f"nobody should have died: {reason}")


def pump(spawner):
    steps = 0
    while spawner.pump():
        steps += 1
    return steps


@pytest.fixture
def system():
    system = ActorSystem("test", ManualClock(datetime(2026, 1, 1, tzinfo=UTC)))
    yield system
    assert system.stop(DEADLINE) == ()


def test_a_threaded_actor_survives_exceptions_and_reports_its_death_on_system_exit(system):
    told, said, deaths = threading.Event(), [], []

    def died(reason):
        deaths.append(reason)
        told.set()

    handle = ThreadSpawner(system).spawn("a", Notes("a", said), died)
    for message in ("fail", "recurse", "exit", "never"):
        handle.tell(message)
    assert told.wait(DEADLINE_S)
    assert said == ["a:fail", "a:recurse", "a:exit"]
    assert deaths == ["actor a died: SystemExit(1) in handling str"]
    handle.tell("this does not raise")


def test_an_actor_spawned_with_a_duplicate_name_gets_a_numeric_suffix(system):
    spawner = ThreadSpawner(system)

    for _ in range(3):
        spawner.spawn("worker-0", Notes("a", []), nobody)

    assert system.names() == ("worker-0", "worker-0~2", "worker-0~3")


def test_spawning_an_actor_leaves_pythons_default_thread_stack_size_unchanged(system):
    spawner, before = ThreadSpawner(system), threading.stack_size()

    spawner.spawn("worker-0", Notes("a", []), nobody)

    assert threading.stack_size() == before


def test_spawning_and_stopping_a_hundred_actors_leaks_no_threads(system, monkeypatch):
    deliveries, receive = [], ExecutorActor.on_receive

    def noting(actor, message):
        deliveries.append(actor.delivery)
        receive(actor, message)

    monkeypatch.setattr(ExecutorActor, "on_receive", noting)
    spawner, baseline = ThreadSpawner(system), Baseline()
    for number in range(100):
        notes = Notes("a", [])
        handle = spawner.spawn(f"a{number % 4}", notes, nobody)
        for message in ("x", "x", "done"):
            handle.tell(message)
        handle.stop()
        if number % 4 == 3:  # Up to four at a time.
            assert notes.done.wait(DEADLINE_S)
    assert system.stop(DEADLINE) == ()
    assert baseline.new_threads() == []
    by_actor = {}
    for entry in deliveries:
        by_actor.setdefault(entry.actor, []).append(entry.sequence)
    assert sorted(n for numbers in by_actor.values() for n in numbers) == list(range(1, 301))
    assert all(a < b for numbers in by_actor.values() for a, b in pairwise(numbers))


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("fifo", ["a:1", "b:2", "a:3", "b:4"]),
        # the actor that was told something last goes first, with its own oldest message
        ("lifo", ["b:2", "a:1", "b:4", "a:3"]),
    ],
)
def test_manually_stepped_actors_handle_their_messages_in_the_configured_order(
    system, order, expected
):
    said, spawner = [], SteppingSpawner(system, order)
    a, b = (spawner.spawn(name, Notes(name, said), nobody) for name in "ab")
    for handle, message in ((a, 1), (b, 2), (a, 3), (b, 4)):
        handle.tell(message)
    assert (spawner.queued, said) == (4, [])
    assert (spawner.pump(), len(said)) == (True, 1)
    assert (pump(spawner), said) == (3, expected)


def test_a_manually_stepped_actor_keeps_handling_messages_after_an_exception_but_not_after_system_exit(
    system,
):
    said, deaths, spawner = [], [], SteppingSpawner(system)
    dying = spawner.spawn("dying", Notes("dying", said), deaths.append)
    stopping = spawner.spawn("stopping", Notes("stopping", said), nobody)
    for message in ("fail", "exit", "never"):
        dying.tell(message)
    stopping.tell("last")
    stopping.stop()
    stopping.tell("never")
    pump(spawner)
    assert said == ["dying:fail", "dying:exit", "stopping:last"]
    assert deaths == ["actor dying died: SystemExit(1) in handling str"]
    assert (system.undelivered, system.names()) == (2, ())


def test_the_actor_system_stops_its_newest_actor_first_and_returns_the_names_of_actors_that_hang(
    system,
):
    ended, entered, release = [], threading.Event(), threading.Event()

    class Ends(ContainedActor):
        def _shut_down(self, death):
            ended.append(self.name)
            super()._shut_down(death)

    class Blocked:
        def handle(self, _message):
            entered.set()
            release.wait(DEADLINE_S)

    for name in ("driver", "executor"):
        Ends(system, name).start_contained()
    ThreadSpawner(system).spawn("stuck", Blocked(), nobody).tell("go")
    assert entered.wait(DEADLINE_S)

    assert system.stop(timedelta(milliseconds=200)) == ("stuck",)
    assert ended == ["executor", "driver"]
    with pytest.raises(ActorStartFailed, match="test is stopping"):
        ThreadSpawner(system).spawn("late", Notes("late", []), nobody)
    release.set()


def test_a_second_live_actor_with_the_same_name_is_refused(system):
    ContainedActor(system, "driver")
    with pytest.raises(ActorStartFailed, match="already has a live actor of that name"):
        ContainedActor(system, "driver")


def test_the_thread_pool_reuses_idle_threads_and_does_not_wait_for_busy_threads(monkeypatch):
    monkeypatch.setattr(threads, "LINGER_S", NEVER_S)
    pool, ran, go = threads.UnboundedThreadPool(), SimpleQueue(), threading.Event()

    def run(name, then=bool):
        pool.run(name, lambda: (ran.put(threading.current_thread()), then()), THREAD_STACK_BYTES)
        return ran.get(timeout=DEADLINE_S)

    first = run("short")
    until(lambda: pool._free, "a free thread")

    assert run("stuck", go.wait) is first and first.name == "stuck"
    other = run("beside it")
    assert other is not first
    pool.close()
    go.set()
    until(lambda: not (first.is_alive() or other.is_alive()), "the end of both")

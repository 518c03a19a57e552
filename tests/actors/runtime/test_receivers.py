"""Events that go to a callback or a pykka actor."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pykka
import pytest

from cluster_reconciler.actors.runtime.receiver import FINISH_S, EventDelivery, runs_in
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.support.background import Loop
from tests.kits.runtime.cluster_kit import nodes, start, started
from tests.kits.waiting import DEADLINE_S, until


class Forwarder(pykka.ThreadingActor):
    use_daemon_thread = True

    def __init__(self, handle):
        super().__init__()
        self.on_receive = handle


@pytest.fixture(params=["function", "actor"])
def receiver(request):
    return Forwarder.start if request.param == "actor" else lambda handle: handle


@pytest.fixture(autouse=True)
def stop_actors():
    yield
    for actor in pykka.ActorRegistry.get_by_class(Forwarder):
        actor.stop(timeout=DEADLINE_S)


def delivery_has_ended():
    return all(thread.name != "on-event" for thread in threading.enumerate())


@pytest.mark.parametrize("error", [KeyError, pykka.Timeout, pykka.ActorDeadError])
def test_a_receiver_that_blocks_and_raises_holds_nothing_up_and_misses_nothing(receiver, error):
    seen, release = [], threading.Event()

    def handle(event):
        release.wait()
        seen.append(event)
        raise error

    cluster = started(on_event=(target := receiver(handle)))
    cluster.close(drain=False)
    queued = 0 if target is handle else target.actor_inbox.qsize()
    release.set()

    until(delivery_has_ended)
    assert queued <= 1
    assert seen == [*cluster.events(past=True)]


def test_leaving_the_with_block_waits_for_a_receiver_that_is_behind(receiver, monkeypatch):
    seen, release, finish = [], threading.Event(), EventDelivery.finish
    monkeypatch.setattr(EventDelivery, "finish", lambda self: (release.set(), finish(self)))

    with started(on_event=receiver(lambda event: release.wait() and seen.append(event))) as cluster:
        assert seen == []

    assert seen == [*cluster.events(past=True)]


def test_a_receiver_can_scale_and_close_the_cluster(receiver):
    cluster, seen = Future(), []

    def handle(event):
        seen.append((event.kind, event.node))
        if seen[-1] == ("ready", "g-0"):
            cluster.result().scale(g=2)
        elif seen[-1] == ("ready", "g-1"):
            cluster.result().close()
            seen.append("closed")

    cluster.set_result(start(on_event=receiver(handle)))

    until(delivery_has_ended)
    assert {"closed", ("reaped", "g-1")} <= {*seen}


def test_the_cluster_goes_on_without_a_dead_actor():
    (actor := Forwarder.start(print)).stop()

    with started(on_event=actor) as cluster:
        until(delivery_has_ended)

        assert cluster.status().converged


async def coroutine(event):
    pass


@pytest.mark.parametrize("wrong", [[], coroutine])
def test_a_receiver_that_could_not_take_events_is_refused(wrong):
    with pytest.raises(ValueError, match="on_event"):
        start(on_event=wrong)


def test_another_actor_of_the_receivers_class_waits_for_the_receiver_when_it_closes(monkeypatch):
    # given a receiver that is behind until somebody waits for it
    seen, release, join = [], threading.Event(), Loop.join

    def join_and_release(loop, seconds):
        if loop._thread_name == "on-event" and seconds == FINISH_S:
            release.set()
        return join(loop, seconds)

    def leave_the_with_block(cluster):
        with cluster:
            pass
        return [*seen]

    monkeypatch.setattr(Loop, "join", join_and_release)
    receiver = Forwarder.start(lambda event: release.wait(DEADLINE_S) and seen.append(event))
    cluster = started(on_event=receiver)

    # when another actor of its class closes the cluster
    seen_at_close = Forwarder.start(leave_the_with_block).ask(cluster, timeout=DEADLINE_S)
    release.set()

    # then the receiver has handled every event by then
    assert seen_at_close == [*cluster.events(past=True)]


def test_a_test_cluster_delivers_events_while_another_actor_of_the_receivers_class_steps_it():
    seen = []
    world = SteppingWorld(nodes(1), on_event=Forwarder.start(seen.append))

    Forwarder.start(lambda _: world.settle()).ask("step", timeout=DEADLINE_S)

    assert seen == [*world.cluster.events] != []


def test_an_actor_is_recognised_by_its_instance_whatever_the_threads_name():
    def is_calling_actor(actor):
        return runs_in(actor, threading.current_thread())

    def rename_and_compare(actor):
        threading.current_thread().name = "renamed"
        return is_calling_actor(actor)

    actor, other = Forwarder.start(rename_and_compare), Forwarder.start(print)
    with ThreadPoolExecutor(thread_name_prefix="Forwarder-") as namesake:
        assert not namesake.submit(is_calling_actor, actor).result()
    assert [actor.ask(one, timeout=DEADLINE_S) for one in (actor, other)] == [True, False]

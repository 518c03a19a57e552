"""One pykka host, on a real cluster and on a test cluster."""

import sys
import threading
from functools import partial

import pykka
import pytest

from cluster_reconciler import (
    Cluster,
    ClusterActor,
    ClusterClosed,
    ClusterError,
    ClusterEvent,
    ClusterShape,
    EventKind,
    Group,
    ShapeRefused,
)
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.runtime import receiver
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import (
    Drain,
    ExecutorResult,
    GetStatus,
    LeaseDestroyed,
    NodeLost,
    NodeMissing,
    NodeObserved,
    OperationId,
    OperationSucceeded,
    OrderNodes,
    RateObserved,
    Refusal,
    RunPass,
    UpdateDesired,
)
from tests.kits.log_kit import logged
from tests.kits.mailbox_log import mailbox_log
from tests.kits.runtime.cluster_kit import QUICK
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until


def workers(count, **keys):
    group = Group("w", count=count, command="serve", **{"provider": "memory", **keys})
    return ClusterShape(groups=[group])


class Bench:
    """Starts either kind of cluster, with two workers unless it is given a shape."""

    def __init__(self, kind):
        self.is_real = kind == "real"

    def start(self, shape=None, *, trace=None, **options):
        shape = shape or workers(2)
        if self.is_real:
            self.provider = MemoryProvider()
            self.cluster = Cluster.start(
                shape, providers=[self.provider], retry=QUICK, trace=trace, **options
            )
        else:
            self.world = SteppingWorld(shape, retry=QUICK, **options)
            self.cluster, self.provider = self.world.cluster, self.world.provider
            if trace:
                self.cluster.record(trace)
        return self.cluster

    def converged(self, *, drain=True, **options):
        """Return the actor of a new cluster whose nodes are ready."""
        reconciler = ClusterActor.start(self.start(**options), drain=drain)
        self.cluster.wait_converged(DEADLINE_S)
        return reconciler

    def until(self, condition):
        if self.is_real:
            until(condition)
        else:
            self.world.run_until(condition, within=3600)

    def attempts(self):
        return {node.node: node.attempt for node in self.cluster.wait_converged(DEADLINE_S).nodes}

    @property
    def machines(self):
        return sorted(identity.node for identity in self.provider.world.live)


@pytest.fixture(params=["real", "test"])
def bench(request):
    return Bench(request.param)


@pytest.fixture(autouse=True)
def stop_actors():
    yield
    pykka.ActorRegistry.stop_all(timeout=DEADLINE_S)


def ask(actor, message):
    return actor.ask(message, timeout=DEADLINE_S)


# -- messages -------------------------------------------------------------------------------------


def test_a_host_changes_the_shape_and_gets_the_status(bench):
    reconciler = bench.converged()

    reconciler.tell(UpdateDesired(workers(3)))
    status = reconciler.ask(GetStatus(), block=False).get(timeout=DEADLINE_S)

    assert type(reconciler) is pykka.ActorRef
    assert (status.generation, status.counts.wanted) == (2, 3)
    assert bench.attempts() == {"w-0": 1, "w-1": 2, "w-2": 3}


@pytest.mark.parametrize(
    ("messages", "attempts"),
    [
        ([OrderNodes("restart", ("w-0",))], {"w-0": 3, "w-1": 2}),
        ([OrderNodes("restart", ("w-0",), attempt=1)], {"w-0": 3, "w-1": 2}),
        ([OrderNodes("lost", ("w-1",), attempt=2, reason="silent")], {"w-0": 1, "w-1": 3}),
        ([OrderNodes("lost", "w-1", attempt=2, restarts=0)], {"w-0": 1, "w-1": 3}),
        ([NodeObserved("w-1", 2, NodeLost("no power"))], {"w-0": 1, "w-1": 3}),
        ([OrderNodes("remove", ("w-0",))], {"w-1": 2}),
        ([OrderNodes("stop", ("w-0",)), OrderNodes("start", ("w",))], {"w-0": 3, "w-1": 2}),
    ],
)
def test_an_order_or_a_report_takes_effect(bench, messages, attempts):
    reconciler = bench.converged()

    for message in messages:
        assert ask(reconciler, message) is True
        bench.attempts()

    assert bench.attempts() == attempts


def test_a_node_that_is_reported_missing_is_replaced_only_if_its_machine_is_gone(bench):
    reconciler = bench.converged()
    bench.provider.remove(min(bench.provider.world.live))

    for node, attempt in bench.attempts().items():
        assert ask(reconciler, NodeObserved(node, attempt, NodeMissing("silent"))) is True

    bench.until(lambda: bench.machines == ["w-0", "w-1"])
    assert bench.attempts() == {"w-0": 3, "w-1": 2}


def test_the_fields_of_a_message_reach_the_method(bench, monkeypatch):
    reconciler, asked = bench.converged(), []
    for verb in "ready", "lost", "restart":
        assert ask(reconciler, OrderNodes(verb, ("w-0",), attempt=1, restarts=5)) is False

    ask(reconciler, OrderNodes("lost", ("w-0",), attempt=1, reason="it fell silent"))
    ask(reconciler, NodeObserved("w-1", 2, NodeLost("no power")))
    monkeypatch.setattr(bench.cluster, "status", lambda **options: asked.append(options))
    for message in GetStatus(), GetStatus(details=True):
        ask(reconciler, message)
    monkeypatch.undo()

    assert "it fell silent" in "".join(bench.cluster.story("w-0"))
    assert "no power" in "".join(bench.cluster.story("w-1"))
    assert asked == [{"details": False}, {"details": True}]


def test_a_host_reports_a_node_ready(bench):
    reconciler = ClusterActor.start(bench.start(workers(1), membership="host"))
    bench.until(lambda: bench.machines)
    assert ask(reconciler, GetStatus()).counts.ready == 0

    assert ask(reconciler, OrderNodes("ready", ("w-0",), attempt=1)) is True

    assert bench.attempts() == {"w-0": 1}


def test_a_host_reruns_a_failed_job_and_cancels_it(bench):
    def result():
        return ask(reconciler, GetStatus()).nodes[0].result

    reconciler = bench.converged(shape=workers(1, restart="never"))
    bench.provider.exit(*bench.provider.world.live, 1)
    bench.until(lambda: result() == "failed")

    assert ask(reconciler, OrderNodes("rerun", ("w",))) is True
    bench.until(lambda: bench.machines)
    assert ask(reconciler, OrderNodes("cancel", ("w-0",))) is True

    bench.until(lambda: result() == "cancelled")


@pytest.mark.parametrize(
    "late",
    [
        NodeObserved("w-0", 9, NodeLost("no power")),
        NodeObserved("w-0", 9, NodeMissing("silent")),
        *(OrderNodes(verb, ("w-0",), attempt=9) for verb in ("lost", "restart", "stop")),
    ],
)
def test_a_message_about_another_attempt_returns_false(bench, late):
    reconciler = bench.converged()

    with mailbox_log() as log:
        assert ask(reconciler, late) is False
        [record] = [record for record in log.records if record.actor == "cluster"]

    assert (record.accepted, record.refusal) == (False, Refusal.OTHER_ATTEMPT)
    assert bench.attempts() == {"w-0": 1, "w-1": 2}


FORGED = OperationId(1, 1), LeaseDestroyed()


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("hello", Refusal.UNKNOWN_TYPE),
        (GetStatus, Refusal.UNKNOWN_TYPE),
        (RunPass(), Refusal.UNKNOWN_TYPE),
        (ExecutorResult("w-0", *FORGED), Refusal.UNKNOWN_TYPE),
        (NodeObserved("w-0", 1, OperationSucceeded(*FORGED)), Refusal.MALFORMED),
        (NodeObserved("w-0", 1, RateObserved(0.0)), Refusal.MALFORMED),
        (NodeObserved("w-0", "1", NodeLost("no power")), Refusal.MALFORMED),
        (NodeObserved("w-0", "1", NodeMissing("silent")), Refusal.MALFORMED),
        (NodeObserved("w-0", 1, NodeLost("no power", is_unfit=True)), Refusal.MALFORMED),
        (OrderNodes("ready", ("w-0",)), Refusal.MALFORMED),
        (OrderNodes("evict", ("w-0",)), Refusal.MALFORMED),
        (OrderNodes("stop", ("w-0",), attempt="1"), Refusal.MALFORMED),
        (OrderNodes("restart", ("w",), code={"w": "forged"}), Refusal.MALFORMED),
        (Drain(5), Refusal.MALFORMED),
        (UpdateDesired("a shape"), Refusal.INVALID_REQUEST),
        (OrderNodes("rerun", None), Refusal.INVALID_REQUEST),
        (OrderNodes("stop", ("nobody",)), Refusal.INVALID_REQUEST),
    ],
)
def test_ask_raises_a_refusal_and_tell_logs_it(bench, message, code):
    reconciler = bench.converged()

    with mailbox_log() as log, logged("WARNING") as lines:
        with pytest.raises(ShapeRefused) as raised:
            ask(reconciler, message)
        reconciler.tell(message)
        status = ask(reconciler, GetStatus())
        records = [record for record in log.records if record.actor == "cluster"]

    [line] = lines
    assert line.endswith(f"the message {type(message).__name__} was refused: {raised.value}")
    assert [record.refusal for record in records] == [code, code, None]
    assert (status.generation, status.converged) == (1, True)


def test_a_shape_is_checked_against_the_providers_and_stored_before_the_answer(tmp_path):
    store = tmp_path / "store.json"
    reconciler = Bench("real").converged(store=store)

    with pytest.raises(ShapeRefused, match="elsewhere"):
        ask(reconciler, UpdateDesired(workers(1, provider="elsewhere")))
    ask(reconciler, UpdateDesired(workers(3)))

    assert RunStore(store).read().shape.groups[0].count == 3


def test_an_exit_in_a_request_stops_no_actor(bench, monkeypatch):
    reconciler = bench.converged()
    monkeypatch.setattr(bench.cluster, "start_nodes", lambda _nodes: sys.exit(3))

    with logged("ERROR") as lines:
        with pytest.raises(ClusterError, match="SystemExit"):
            ask(reconciler, OrderNodes("start", ("w",)))
        reconciler.tell(OrderNodes("start", ("w",)))
        assert ask(reconciler, GetStatus()).converged

    assert ["OrderNodes has failed: SystemExit" in line for line in lines] == [True]


def test_the_log_shows_each_message_and_the_trace_replays(bench, tmp_path):
    reconciler = bench.converged(trace=tmp_path / "trace")
    messages = [
        UpdateDesired(workers(3)),
        NodeObserved("w-0", 1, NodeMissing("silent")),
        NodeObserved("w-1", "2", NodeLost("no power")),
        OrderNodes("lost", ("w-1",), attempt=7),
        "hello",
        Drain(),
        OrderNodes("stop", ("w-1",)),
        GetStatus(),
    ]

    with mailbox_log() as log:
        for message in messages:
            reconciler.tell(message)
        reconciler.stop(timeout=DEADLINE_S)
        ours = [record for record in log.records if record.actor == "cluster"]
        passed_on = {record.message_type for record in log.records if record.sender == "cluster"}

    assert [record.text.split(" handles ")[1].replace(f" #{record.sequence}", "") for record in ours] == [
        "UpdateDesired: update_desired -> accepted",
        "NodeObserved: w-0 attempt 1, NodeMissing -> accepted",
        "NodeObserved: w-1 -> refused (malformed)",
        "OrderNodes: report_lost w-1 attempt 7 -> refused (other_attempt)",
        "str -> refused (unknown_type)",
        "Drain: drain -> accepted",
        "OrderNodes: stop_nodes w-1 -> refused (stopping)",
        "GetStatus: status -> accepted",
    ]  # fmt: skip
    assert passed_on >= {"UpdateDesired", "NodeObserved", "OrderNodes", "Drain"}
    proved(tmp_path / "trace")
    assert b'"NodeMissing"' in (tmp_path / "trace").read_bytes()


# -- the end --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("drain", "left"), [(True, []), (False, ["w-0", "w-1"])])
def test_stop_all_closes_the_cluster(bench, drain, left):
    reconciler = bench.converged(drain=drain)

    assert pykka.ActorRegistry.stop_all(timeout=DEADLINE_S) == [True]

    assert [machine.node for machine in bench.cluster.possibly_left()] == left
    with pytest.raises(ClusterClosed):
        bench.cluster.status()
    with pytest.raises(pykka.ActorDeadError):
        reconciler.tell(GetStatus())


def test_stop_all_leaves_a_cluster_without_an_actor_alone(bench):
    with bench.start() as cluster:
        assert pykka.ActorRegistry.stop_all() == []
        assert cluster.wait_converged(DEADLINE_S).converged


def test_a_host_sees_its_machines_go_after_a_drain(bench):
    reconciler = bench.converged()

    assert ask(reconciler, Drain()) is True

    bench.until(lambda: ask(reconciler, GetStatus()).converged)
    assert bench.machines == []


def test_the_actor_ends_with_its_cluster_and_removes_no_machine_then(bench):
    reconciler = bench.converged()

    bench.cluster.close(drain=False)

    with pytest.raises(pykka.ActorDeadError):
        ask(reconciler, GetStatus())
    until(lambda: not pykka.ActorRegistry.get_all())
    assert len(bench.cluster.possibly_left()) == 2


@pytest.mark.parametrize("is_asked", [True, False])
def test_the_actor_ends_and_names_the_machines_when_the_driver_dies(bench, monkeypatch, is_asked):
    reconciler = bench.converged()
    monkeypatch.setattr(Driver, "handle", lambda *_: sys.exit("killed"))

    with logged("ERROR") as lines:
        if is_asked:
            with pytest.raises(pykka.ActorDeadError, match=r"(?s)killed.*w-0.*w-1"):
                ask(reconciler, OrderNodes("stop", ("w-0",)))
        else:
            with pytest.raises(ClusterError, match="killed"):
                bench.cluster.stop_nodes("w-0")
        until(lambda: any("error while stopping" in line for line in lines))

    until(lambda: not reconciler.is_alive())
    assert "w-1 at provider memory" in lines[-1]
    assert len(bench.cluster.possibly_left()) == 2


def test_machines_that_remain_after_the_stop_are_logged(bench):
    reconciler = bench.converged(**({"drain_timeout": 0.5} if bench.is_real else {}))
    bench.provider.script.destroy("w-0").refuse("not now", times=10_000)

    with logged("ERROR") as lines:
        reconciler.stop(timeout=DEADLINE_S)

    assert ["w-0 at provider memory" in line for line in lines] == [True]


def test_a_message_behind_the_stop_is_answered_before_the_drain_ends(monkeypatch):
    # given a busy actor, with a stop and two messages in its mailbox
    bench, is_free = Bench("real"), threading.Event()
    reconciler, destroy = bench.converged(), bench.provider.script.destroy("w-0").hang()
    monkeypatch.setattr(bench.cluster, "start_nodes", lambda _nodes: is_free.wait(DEADLINE_S))
    with mailbox_log() as log, logged("WARNING") as lines:
        reconciler.tell(OrderNodes("start", ("w",)))
        stopped = reconciler.stop(block=False)
        reconciler.tell(UpdateDesired(workers(3)))
        answer = reconciler.ask(GetStatus(), block=False)

        # when it begins a drain that hangs
        is_free.set()

        # then both are refused at once
        with pytest.raises(pykka.ActorDeadError):
            answer.get(timeout=DEADLINE_S)
        refused = [record.message_type for record in log.records if record.refusal == "stopping"]
    assert refused == ["UpdateDesired", "GetStatus"]
    assert lines[0].endswith("UpdateDesired was refused: the cluster's actor is stopping")
    destroy.release()
    assert stopped.get(timeout=DEADLINE_S)


def test_a_second_stop_and_stop_all_wait_for_a_drain_that_is_under_way():
    bench = Bench("real")
    reconciler, destroy = bench.converged(), bench.provider.script.destroy("w-0").hang()
    reconciler.stop(block=False)
    assert destroy.wait_until_reached()

    stops = [reconciler.stop(block=False), *pykka.ActorRegistry.stop_all(block=False)]

    for stop in stops:
        with pytest.raises(pykka.Timeout):
            stop.get(timeout=0)
    destroy.release()
    assert pykka.get_all(stops, timeout=DEADLINE_S) == [False, False]
    assert bench.machines == []


def test_a_second_stop_waits_for_the_last_events_too():
    is_behind, goes_on = threading.Event(), threading.Event()

    def lag(event):
        if event.kind is EventKind.REAPED:
            is_behind.set()
            goes_on.wait(DEADLINE_S)

    bench = Bench("real")
    reconciler = bench.converged(on_event=lag)
    reconciler.stop(block=False)
    second = reconciler.stop(block=False)
    until(lambda: is_behind.is_set() and bench.cluster.internals.has_ended)

    with pytest.raises(pykka.Timeout):
        second.get(timeout=0)
    goes_on.set()

    second.get(timeout=DEADLINE_S)
    assert pykka.ActorRegistry.get_all() == []


def test_the_cluster_is_closed_if_pykka_ends_the_actor(bench):
    reconciler = bench.converged()

    reconciler.proxy().on_receive.defer()

    until(lambda: not bench.machines)


def test_an_actor_needs_an_open_cluster(bench):
    bench.start().close()

    with pytest.raises(ClusterClosed):
        ClusterActor.start(bench.cluster)
    with pytest.raises(ValueError, match="found ClusterShape"):
        ClusterActor.start(workers(1))
    assert pykka.ActorRegistry.get_all() == []


# -- a host with an actor of its own --------------------------------------------------------------


class SurvivingProvider(MemoryProvider):
    unattended = NEVER

    def expect(self, identity, spec, lease_id):
        """Nothing is needed to find a machine in memory again."""

    def close(self):
        """The provider stays open for the next cluster."""


class Host(pykka.ThreadingActor):
    """Reports the first attempt of `w-1` as lost once it is ready, and then adds a worker."""

    use_daemon_thread = True

    def __init__(self, start, seen):
        super().__init__()
        self._seen = seen
        self.reconciler = ClusterActor.start(start(on_event=self.actor_ref))

    def on_receive(self, message):
        match message:
            case ClusterEvent():
                self._seen.append((message.kind, message.node, message.attempt))
                if self._seen[-1] == (EventKind.READY, "w-1", 2):
                    self.reconciler.tell(OrderNodes("lost", ("w-1",), attempt=2))
                elif self._seen[-1] == (EventKind.FAILED, "w-1", 2):
                    self.reconciler.tell(UpdateDesired(workers(3)))
            case "quit":
                self.reconciler.stop()


def host_that_has_settled(bench, seen, **options):
    host = Host.start(partial(bench.start, **options), seen)
    bench.until(lambda: sum(kind is EventKind.READY for kind, *_ in seen) == 4)
    return host


def test_a_host_that_answers_events_runs_on_both_kinds_of_cluster(bench):
    host_that_has_settled(bench, [])

    attempts = bench.attempts()

    assert (attempts["w-0"], {attempts["w-1"], attempts["w-2"]}) == (1, {3, 4})


@pytest.mark.parametrize("stopper", ["host", "test"])
def test_the_host_gets_the_last_events_whoever_stops_the_actor(bench, monkeypatch, stopper):
    # A close that waited for the blocked host would never end.
    monkeypatch.setattr(receiver, "FINISH_S", NEVER_S)
    host = host_that_has_settled(bench, seen := [])

    def count_reaped():
        return sum(kind is EventKind.REAPED for kind, *_ in seen)

    if stopper == "host":
        ask(host, "quit")
        until(lambda: count_reaped() == 3)
    else:
        host.proxy().reconciler.get().stop(timeout=DEADLINE_S)

    assert (count_reaped(), bench.machines) == (3, [])


def test_a_host_that_crashes_can_hand_its_nodes_to_a_new_host(tmp_path):
    # given a host that follows the guide's advice for `on_failure`
    class Fragile(pykka.ThreadingActor):
        use_daemon_thread = True

        def __init__(self):
            super().__init__()
            options = {"store": tmp_path / "store.json", "on_event": self.actor_ref}
            self.cluster = Cluster.start(workers(2), providers=[provider], **options)
            self.reconciler = ClusterActor.start(self.cluster)

        def on_receive(self, message):
            assert message != "crash"

        def on_failure(self, *_error):
            self.cluster.close(drain=False)

    provider = SurvivingProvider()
    first = Fragile.start()
    first.proxy().cluster.get().wait_converged(DEADLINE_S)

    # when it crashes, and a new one starts
    first.tell("crash")
    until(lambda: not pykka.ActorRegistry.get_all())
    cluster = Fragile.start().proxy().cluster.get()

    # then the old `ClusterActor` has removed no machine
    assert sorted(cluster.found.kept) == ["w-0", "w-1"]
    assert [node.attempt for node in cluster.wait_converged(DEADLINE_S).nodes] == [1, 2]


def test_a_function_may_stop_the_actor_when_it_gets_an_event(bench, monkeypatch):
    monkeypatch.setattr(receiver, "FINISH_S", NEVER_S)
    stops = []

    def stop_at_a_failure(event):
        if event.kind is EventKind.FAILED:
            stops.append(reconciler.stop(timeout=DEADLINE_S))

    reconciler = bench.converged(on_event=stop_at_a_failure)

    reconciler.tell(OrderNodes("lost", ("w-0",), attempt=1))

    bench.until(lambda: stops)
    assert (stops, bench.machines) == ([True], [])


def test_a_receiver_may_tell_or_stop_the_actor_while_it_is_stopping(bench, monkeypatch):
    monkeypatch.setattr(receiver, "FINISH_S", NEVER_S)
    stops = []

    def answer(event):
        if event.kind is EventKind.DELETING:
            reconciler.tell(OrderNodes("start", (event.node,)))
            stops.append(reconciler.stop(timeout=DEADLINE_S))

    reconciler = bench.converged(on_event=answer)

    reconciler.stop(timeout=DEADLINE_S)

    assert (stops, bench.machines) == ([False, False], [])


def test_a_receivers_error_does_not_interrupt_the_drain(bench):
    def ask_again(event):
        if event.kind is EventKind.DELETING:
            ask(reconciler, GetStatus())

    reconciler = bench.converged(on_event=ask_again)

    with logged("ERROR") as lines:
        reconciler.stop(timeout=DEADLINE_S)

    assert bench.machines == []
    assert "is stopping" in lines[0]


def test_a_world_lists_its_machines_in_the_same_order_in_every_process():
    world = SteppingWorld(workers(10))
    world.settle()

    names = [f"w-{number}" for number in range(10)]
    assert [*world.ready] == [machine.node for machine in world.live] == names
    assert world.ready == {*names}


def test_a_test_with_tells_from_every_side_gives_the_same_trace_each_time(tmp_path):
    def trace_of_a_run(path):
        bench = Bench("test")
        host = host_that_has_settled(bench, seen := [], trace=path)
        reconciler = host.proxy().reconciler.get()

        def report_from_the_provider(_call, create):
            reconciler.tell(NodeObserved("w-0", 1, NodeMissing("silent")))
            return create()

        bench.provider.script.create("w-3").play(report_from_the_provider, 1)
        reconciler.tell(UpdateDesired(workers(4)))
        bench.world.lose("w-2")
        reconciler.ask(OrderNodes("restart", ("w-1",)), block=False)
        bench.world.after(5, lambda: reconciler.tell(OrderNodes("remove", ("w-3",))))
        bench.world.run(60)
        pykka.ActorRegistry.stop_all(timeout=DEADLINE_S)
        proved(path)
        return tuple(seen), tuple(path.read_text().splitlines()[1:])

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        traces = {trace_of_a_run(tmp_path / str(number)) for number in range(10)}
    finally:
        sys.setswitchinterval(interval)

    assert len(traces) == 1

"""The contract of `ClusterLike`: a real cluster and both test clusters pass the same tests."""

import inspect
from datetime import timedelta
from itertools import count

import pykka
import pytest

import cluster_reconciler as cr
from cluster_reconciler import EventKind
from cluster_reconciler import messages as m
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import ENDPOINT, lease
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from tests.kits.waiting import until

RETRY = cr.RetryPolicy(initial_delay=timedelta(milliseconds=1))
LONG = 120


class Obliging:
    """Answers each operation of a bare `SteppingCluster` by injecting its success."""

    def __init__(self, shape, **options):
        self.cluster, self.numbers = SteppingCluster(shape, executor=self, **options), count(1)

    def submit(self, effect):
        number = next(self.numbers)
        outcomes = {
            m.CreateLease: m.LeaseCreated(lease(f"lease-{number}"), ENDPOINT),
            m.StartBootstrap: m.BootstrapStarted(number),
            m.BootstrapConvergenceObserved: m.BootstrapConvergenceAccepted(),
            m.CancelBootstrap: m.BootstrapCancelled(),
            m.StopCommand: m.CommandStopped(),
            m.DestroyLease: m.LeaseDestroyed(),
        }
        self.cluster.succeed(effect, outcomes[type(effect.command)])
        if isinstance(effect.command, m.StartBootstrap):
            self.cluster.observe(
                effect.node, effect.operation.attempt, m.SwactorJoined(number, "s")
            )


def real(shape, **options):
    provider = MemoryProvider()
    cluster = cr.Cluster.start(shape, providers=[provider], **options)

    def end_command(node, code):
        assert provider.exit(m.AttemptIdentity(shape.run_id, node, attempts(cluster)[node]), code)

    cluster.end_command = end_command
    return cluster


KINDS = {
    "real": real,
    "stepping": lambda shape, **options: Obliging(shape, **options).cluster,
    "world": lambda shape, **options: SteppingWorld(shape, **options).cluster,
}


@pytest.fixture(params=KINDS)
def start(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda shape, **options: KINDS[request.param](shape, retry=RETRY, **options)


def services(**keys):
    return cr.ClusterShape(groups=[cr.Group("g", provider="memory", **{"command": "true", **keys})])


def jobs(**keys):
    return services(restart="on-failure", retries=0, **keys)


def attempts(cluster):
    return {node.node: node.attempt for node in cluster.status().nodes}


def results(status):
    return [node.result for node in status.nodes]


def next_of(events, kind):
    return next(event for event in events if event.kind is kind)


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def test_the_protocol_has_every_method_of_a_cluster_that_needs_no_files():
    assert public(cr.Cluster) - public(cr.RemovesNodes) <= {"start", "from_file", "results", "logs"}
    assert public(cr.RemovesNodes) - public(cr.ClusterLike) == {"remove_nodes"}


def test_each_method_takes_the_arguments_that_the_protocol_declares(start):
    def arguments(function):
        declared = inspect.signature(function).parameters.values()
        return [(p.name, p.kind, p.default) for p in declared if p.name != "self"]

    with start(services()) as cluster:
        for name in public(cr.RemovesNodes) - {"shape", "is_draining", "story"}:
            assert arguments(getattr(cluster, name)) == arguments(getattr(cr.RemovesNodes, name)), (
                name
            )


def test_services_are_scaled_restarted_stopped_and_started(start):
    with start(services()) as cluster:
        cluster.scale(g=2)
        assert cluster.shape.groups[0].count == cluster.wait_converged(LONG).counts.ready == 2

        cluster.restart("g-1")
        cluster.wait_converged(LONG)
        assert attempts(cluster) == {"g-0": 1, "g-1": 3}

        cluster.stop_nodes("g-0")
        assert cluster.wait_converged(LONG).counts.ready == len(cluster.possibly_left()) == 1

        cluster.start_nodes("g")
        assert cluster.wait_converged(LONG).counts.ready == 2
        assert cluster.story("g-0")


def test_a_refused_order_raises_and_changes_nothing(start):
    with start(services()) as cluster:
        cluster.wait_converged(LONG)
        before = cluster.shape

        for order, error in [
            (lambda: cluster.scale(other=1), cr.ShapeRefused),
            (lambda: cluster.restart("other"), cr.ShapeRefused),
            (lambda: cluster.stop_nodes(7), cr.ShapeRefused),
            (lambda: cluster.cancel("g"), cr.ShapeRefused),
            (
                lambda: cluster.update_desired(services(command="new"), restart=False),
                cr.ShapeRefused,
            ),
            (lambda: cluster.update_retry("often"), ValueError),
            (lambda: cluster.wait_converged("soon"), ValueError),
            (cluster.wait_finished, cr.ClusterError),
        ]:
            with pytest.raises(error):
                order()

        assert (cluster.shape, attempts(cluster)) == (before, {"g-0": 1})


def test_jobs_succeed_fail_are_cancelled_and_run_again(start):
    with start(jobs(count=3)) as cluster:
        events = cluster.events(past=True)
        for _ in range(3):
            next_of(events, EventKind.READY)
        with pytest.raises(cr.NotFinished):
            cluster.wait_finished(0)

        cluster.end_command("g-0", 0)
        cluster.end_command("g-1", 3)
        cluster.cancel("g-2")

        with pytest.raises(cr.JobsFailed) as failed:
            cluster.wait_finished(LONG)
        assert results(failed.value.status) == ["succeeded", "failed", "cancelled"]
        ends = sorted((next_of(events, EventKind.RESULT) for _ in range(3)), key=lambda e: e.node)
        assert [end.result for end in ends] == results(failed.value.status)
        next_of(events, EventKind.FINISHED)

        cluster.rerun_failed()
        cluster.end_command(next_of(events, EventKind.READY).node, 0)

        assert results(cluster.wait_finished(LONG)) == ["succeeded", "succeeded", "cancelled"]


def test_the_host_judges_a_node_and_its_late_orders_spare_the_successor(start):
    with start(services(restart_on="new-machine"), membership="host") as cluster:
        events = cluster.events(past=True)
        next_of(events, EventKind.INSERTED)
        with pytest.raises(cr.NotConverged):
            cluster.wait_converged(0.05)
        assert cluster.report_ready("g-0", 1)
        cluster.wait_converged(LONG)

        assert cluster.report_lost("g-0", 1)
        assert cluster.report_ready("g-0", next_of(events, EventKind.RESTARTED).attempt)

        assert not cluster.restart("g-0", attempt=1)
        assert not cluster.report_lost("g-0", 1)
        assert cluster.wait_converged(LONG).nodes[0].attempt == 2


def test_an_actor_gives_orders_while_it_handles_events(start):
    class Admitting(pykka.ThreadingActor):
        def __init__(self):
            super().__init__()
            shape = services(count=3, restart_on="new-machine")
            self.cluster = start(shape, membership="host", on_event=self.actor_ref)

        def on_receive(self, event):
            if event.kind is EventKind.INSERTED:
                self.cluster.report_ready(event.node, event.attempt)

    actor = Admitting.start()
    try:
        with actor.proxy().cluster.get() as cluster:
            assert cluster.wait_converged(LONG).counts.ready == 3
            actor.stop()  # The drain must work with a dead receiver.
    finally:
        actor.stop()


def test_an_actor_that_waits_for_the_cluster_gets_its_events_afterwards(start):
    kinds = []

    class Waiting(pykka.ThreadingActor):
        def __init__(self):
            super().__init__()
            self.cluster = start(services(), on_event=self.actor_ref)

        def on_start(self):
            self.cluster.wait_converged(LONG)

        def on_receive(self, event):
            kinds.append(event.kind)

    actor = Waiting.start()
    try:
        actor.proxy().cluster.get().close()
        until(lambda: EventKind.READY in kinds)
    finally:
        actor.stop()


def test_rows_of_an_open_matrix_run_or_are_withdrawn(start):
    with start(jobs(open_matrix=True, parallel=1)) as cluster:
        events = cluster.events()
        nodes = cluster.add_rows("g", [{"x": 1}, {"x": 2}])
        next_of(events, EventKind.READY)

        assert cluster.cancel_waiting(nodes) == nodes[1:]
        cluster.end_command(nodes[0], 0)
        cluster.close_matrix("g")

        assert results(cluster.wait_finished(LONG)) == ["succeeded", "cancelled"]


def test_a_drained_cluster_refuses_shapes_and_a_closed_cluster_ends_its_events(start):
    with start(services()) as cluster:
        cluster.wait_converged(LONG)
        events = cluster.events()
        assert cluster.drain_timeout() == timedelta(minutes=2)

        cluster.drain()

        assert (cluster.is_draining, cluster.possibly_left(), cluster.unchecked()) == (True, (), ())
        with pytest.raises(cr.ShapeRefused):
            cluster.update_desired(services())
    cluster.close()

    assert EventKind.REAPED in [event.kind for event in events]
    for call in (cluster.status, cluster.wait_converged, lambda: cluster.restart("g")):
        with pytest.raises(cr.ClusterClosed):
            call()


# -- what only test clusters do -------------------------------------------------------------------


def test_operations_that_begin_during_an_order_or_a_wait_are_returned_by_the_next_drive():
    cluster = SteppingCluster(services())
    cluster.step()
    cluster.update_retry(RETRY)
    with pytest.raises(cr.NotConverged):
        cluster.wait_converged(1)

    assert [type(effect.command) for effect in cluster.drive()] == [m.CreateLease]
    assert cluster.drive() == []


@pytest.mark.parametrize(("timeout", "seconds"), [(-1, 0), (90, 90), (None, 86_400)])
def test_a_wait_that_cannot_succeed_ends_at_its_timeout_on_the_fake_clock(timeout, seconds):
    world = SteppingWorld(jobs())
    begun = world.now

    with pytest.raises(cr.NotFinished):
        world.cluster.wait_finished(timeout)

    assert world.now - begun == timedelta(seconds=seconds)
    with pytest.raises(AssertionError, match="no event came"):
        next(world.cluster.events())


def test_closing_a_test_cluster_names_the_machine_that_cannot_be_destroyed():
    world = SteppingWorld(services())
    world.provider.script.destroy("g-0").refuse("busy", times=None)
    world.settle()

    with pytest.raises(cr.DrainIncomplete, match="g-0"):
        world.cluster.close()


@pytest.mark.parametrize("kind", ["stepping", "world"])
def test_ending_a_command_that_does_not_run_is_refused(kind):
    cluster = KINDS[kind](jobs())

    with pytest.raises(ValueError, match="g-0 runs no job's command"):
        cluster.end_command("g-0")


def test_an_error_of_the_event_receiver_fails_the_test_that_steps():
    world = SteppingWorld(services(), on_event=lambda _event: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        world.settle()

"""What a service gets if the user's inputs change without an `apply`."""

import threading
from datetime import timedelta

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ShapeRefused
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import EndpointLookup, WaitKind
from tests.kits.waiting import until


class SlowBoot(MemoryProvider):
    """Holds back the address of api-0's machine until `booted` is set."""

    def __init__(self):
        super().__init__()
        self.endpoint_delay = timedelta(milliseconds=50)
        self.is_booting, self.booted = threading.Event(), threading.Event()

    def lookup_endpoint(self, identity, lease):
        if identity.node == "api-0" and not self.booted.is_set():
            self.is_booting.set()
            return EndpointLookup(None)
        return super().lookup_endpoint(identity, lease)


@pytest.fixture
def model(tmp_path):
    (tmp_path / "model").write_text("good")
    return tmp_path / "model"


def shape_of(provider, model, command="x", generation=1):
    keys = {"inputs": {"model": str(model)}, "min_healthy_time": 0, "provider": provider.kind}
    group = Group("api", count=3, command=command, **keys)
    return ClusterShape(generation=generation, groups=[group])


def start(provider, model):
    return Cluster.start(shape_of(provider, model), providers=[provider])


def test_a_replacement_waits_without_a_machine_and_the_others_keep_their_inputs(model):
    provider = SlowBoot()
    provider.booted.set()
    with start(provider, model) as cluster:
        first = cluster.wait_converged(20).nodes[0]
        until(lambda: cluster.shape.version_of("api").inputs)
        applied = cluster.shape.versions
        provider.booted.clear()
        cluster.report_lost("api-0", attempt=first.attempt, reason="gone")
        assert provider.is_booting.wait(20)

        model.write_text("half-written")
        provider.booted.set()

        until(lambda: cluster.status().nodes[0].wait_kind is WaitKind.CHANGED_INPUTS)
        waiting, *others = cluster.status().nodes
        assert not waiting.lease_id and [node.restarts for node in others] == [0, 0]
        assert cluster.shape.versions == applied
        model.write_text("good")
        cluster.wait_converged(30)


def test_the_first_start_takes_the_present_inputs_although_a_faster_replica_serves(model):
    provider = SlowBoot()
    with start(provider, model) as cluster:
        until(lambda: sum(node.ready for node in cluster.status().nodes) == 2)
        until(lambda: cluster.shape.version_of("api").inputs)
        applied = cluster.shape.versions

        model.write_text("newer")
        provider.booted.set()

        until(lambda: cluster.shape.versions != applied)
        cluster.wait_converged(30)


def test_an_edit_is_refused_if_the_service_has_changed_an_input_that_it_would_renew(model):
    class Tuned(MemoryProvider):
        def input_conflicts(self, identity, boot, life):
            return life.renewed

    provider = Tuned()
    with start(provider, model) as cluster:
        cluster.wait_converged(20)
        until(lambda: cluster.shape.version_of("api").inputs)
        model.write_text("newer")

        with pytest.raises(ShapeRefused, match="api-0 has itself changed model"):
            cluster.update_desired(shape_of(provider, model, "y", generation=2))

        assert cluster.shape.generation == 1

"""A host program tests its budget on a `MemoryProvider` with a price, with public names only."""

import pytest

from cluster_reconciler import Budget, Cluster, ClusterShape, EventKind, Group
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import NodeObserved, RateObserved

pytestmark = pytest.mark.usefixtures("quiet_log")

HOUR = 3600


def workers(budget, provider="cloud"):
    return ClusterShape(
        groups=[Group("w", command="serve", count=3, provider=provider)], budget=budget
    )


def providers(now):
    return [MemoryProvider("cloud", now=now, price_per_hour=0.5), MemoryProvider("lab", now=now)]


def test_the_hourly_budget_limits_the_machines_and_an_injected_price_is_billed():
    world = SteppingWorld(workers(Budget(per_hour=1)), providers=providers)
    world.run(HOUR)
    assert world.ready == {"w-0", "w-1"}
    assert world.cluster.status().spend.total == pytest.approx(1, abs=0.001)

    world.cluster.tell(NodeObserved("w-0", world.node("w-0").attempt, RateObserved(0.25)))
    world.run(HOUR)

    assert world.cluster.status().spend.total == pytest.approx(1.75, abs=0.001)


def test_the_total_budget_ends_the_run():
    world = SteppingWorld(workers(Budget(total=3)), providers=providers)

    world.run(3 * HOUR)

    assert EventKind.BUDGET_SPENT in {event.kind for event in world.cluster.events}
    assert not world.live and 2.5 < world.cluster.status().spend.total <= 3


def test_workers_go_to_a_free_provider_once_the_total_budget_is_spent():
    world = SteppingWorld(workers(Budget(total=3), ["cloud", "lab"]), providers=providers)

    world.run(3 * HOUR)

    assert [node.provider for node in world.cluster.status().nodes if node.ready] == ["lab"] * 3


def test_a_real_cluster_counts_the_price_too():
    cloud = MemoryProvider("cloud", price_per_hour=1 / 3)

    with Cluster.start(workers(Budget(per_hour=2)), providers=[cloud]) as cluster:
        cluster.wait_converged(timeout=60)

        assert cluster.status().spend.per_hour == pytest.approx(1, abs=1e-4)


@pytest.mark.parametrize("price", [-1, float("nan"), float("inf"), "1", True])
def test_an_invalid_price_is_refused(price):
    with pytest.raises((TypeError, ValueError), match="price_per_hour: expected"):
        MemoryProvider(price_per_hour=price)

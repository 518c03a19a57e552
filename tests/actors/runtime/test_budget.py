"""A real `Cluster` on rented machines: its spend across takeovers and sleep, and its budget."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import Budget, BudgetSpent, Cluster, ShapeRefused
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports import wall_clock
from cluster_reconciler.actors.runtime.monitors import leases as lease_check
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.first_state import ProviderListing, build_takeover_state
from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.decider.lives_kit import job
from tests.kits.decider.renting import HOUR, RentingProvider
from tests.kits.waiting import DEADLINE_S, NEVER_S

A_CENT_A_SECOND = (36.0,)


def renting(**keys):
    provider = RentingProvider()
    vars(provider).update(keys)
    return provider


def age(store, by):
    stored = store.read()
    old = (replace(a, bill=replace(a.bill, since=a.bill.since - by)) for a in stored.attempts)
    store.write(replace(stored, attempts=tuple(old)))


@pytest.mark.parametrize(("has_ended", "cost"), [(False, 10.0), (True, 1.0)])
def test_a_new_reconciler_includes_in_the_spend_what_machines_cost_while_no_reconciler_ran(
    tmp_path, has_ended, cost
):
    provider, store, one = renting(lasts=HOUR), RunStore(tmp_path / "store"), shape(group("g", 1))
    cluster = Cluster.start(one, providers=[provider], store=store)
    now = cluster.wait_converged(DEADLINE_S).at
    cluster.close(drain=False)
    age(store, 10 * HOUR)
    if has_ended:
        provider.remove(*provider.world.live)

    with Cluster.start(one, providers=[provider], store=store) as cluster:
        assert store.read().spend(now).total == pytest.approx(cost, abs=0.01)
        assert cluster.wait_converged(DEADLINE_S).spend.total == pytest.approx(cost, abs=0.01)


def test_a_stopped_machine_is_billed_at_its_reduced_rate_while_no_reconciler_runs(tmp_path):
    provider, store, one = renting(), RunStore(tmp_path / "store"), shape(group("g", 1))
    cluster = Cluster.start(one, providers=[provider], store=store)
    cluster.wait_converged(DEADLINE_S)
    provider.spending.costs(*provider.world.live, 0.01)
    cluster.status()
    cluster.close(drain=False)
    age(store, 10 * HOUR)
    provider.remove(*provider.world.live)

    with Cluster.start(one, providers=[provider], store=store) as cluster:
        assert cluster.wait_converged(DEADLINE_S).spend.total == pytest.approx(0.1, abs=0.01)


@pytest.mark.parametrize(("is_listed", "rate"), [(True, 0.0), (False, 0.01)])
def test_a_new_reconciler_does_not_count_a_vanished_or_stopped_machine_at_its_full_price(
    tmp_path, is_listed, rate
):
    provider, store, two = renting(), RunStore(tmp_path / "store"), shape(group("g", 2))
    cluster = Cluster.start(two, providers=[provider], store=store)
    cluster.wait_converged(DEADLINE_S)
    provider.spending.costs(stopped := min(provider.world.live), 0.01)
    cluster.status()
    cluster.close(drain=False)
    provider.remove(stopped)
    leases = provider.list_leases(two.run_id) if is_listed else None
    stored = store.read()
    old = tuple(replace(one, started_at=one.started_at - HOUR) for one in stored.attempts)
    first = build_takeover_state(
        replace(stored, attempts=old), {"memory": ProviderListing(leases, HOUR)}, two
    )

    driver = Driver(two, NO_JITTER)
    driver.inherit(first.inherited, datetime.now(UTC))

    assert [driver.state.nodes[name].bill.rate for name in ("g-0", "g-1")] == [rate, 1.0]


def test_estimated_spend_is_capped_at_the_budget_for_a_machine_that_shut_itself_down_while_unattended(
    tmp_path,
):
    provider, store = renting(lasts=HOUR), RunStore(tmp_path / "store")
    one = replace(shape(group("g", 1)), budget=Budget(total=0.25))
    cluster = Cluster.start(one, providers=[provider], store=store)
    now = cluster.wait_converged(DEADLINE_S).at
    cluster.close(drain=False)
    age(store, 10 * HOUR)
    provider.remove(*provider.world.live)

    alone = store.read().spend(now, HOUR)
    with Cluster.start(one, providers=[provider], store=store) as cluster:
        with pytest.raises(BudgetSpent) as spent:
            cluster.wait_converged(DEADLINE_S)
        assert spent.value.status.spend.total == pytest.approx(0.25, abs=0.001)

    assert (alone.total, alone.machines) == (0.25, 0)


def test_spend_includes_time_while_the_local_host_was_suspended(monkeypatch):
    with Cluster.start(shape(group("g", 1)), providers=[renting(lasts=2 * HOUR)]) as cluster:
        cluster.wait_converged(DEADLINE_S)

        monkeypatch.setattr(wall_clock.time, "time", lambda real=time.time: real() + 5 * 3600)
        cluster.status()  # Any message shows the step to the driver.
        cluster.status()

        assert cluster.status().spend.total == pytest.approx(2.0, abs=0.01)


def test_a_cluster_whose_budget_is_spent_rents_no_more_machines_until_the_budget_is_increased(
    tmp_path,
):
    provider, store = renting(prices=A_CENT_A_SECOND), RunStore(tmp_path / "store")

    def start(total):
        limited = replace(shape(job()), budget=Budget(total=total))
        return Cluster.start(limited, providers=[provider], store=store)

    for _ in range(2):
        with start(0.002) as cluster, pytest.raises(BudgetSpent, match="raise it to go on"):
            cluster.wait_finished(DEADLINE_S)
    assert (len(provider.ledger), provider.world.live) == (1, frozenset())

    with start(100) as cluster:
        spend = cluster.wait_converged(DEADLINE_S).spend
    assert (spend.is_spent, spend.machines) == (False, 1)
    assert spend.total >= 0.0016


def test_cluster_start_fails_with_the_providers_reason_when_the_provider_refuses_a_group():
    provider = renting(refuses=lambda one: "it is too large" if one.count > 1 else None)

    with pytest.raises(ShapeRefused, match="group 'g': it is too large"):
        Cluster.start(shape(job(count=2)), providers=[provider])


def test_a_cluster_with_a_budget_is_refused_if_its_provider_reports_no_prices():
    provider, plain = MemoryProvider(), shape(group("g", 1))
    provider.machine_prices = None
    limited = replace(plain, generation=2, budget=Budget(per_hour=1, margin=timedelta(seconds=1)))

    with pytest.raises(ShapeRefused, match="does not report what its machines cost"):
        Cluster.start(limited, providers=[provider])
    with Cluster.start(plain, providers=[provider]) as cluster:  # noqa: SIM117
        with pytest.raises(ShapeRefused, match="does not report what its machines cost"):
            cluster.update_desired(limited)


def test_a_drain_gives_no_warning_if_the_provider_lists_destroyed_machines_only_briefly(
    monkeypatch,
):
    monkeypatch.setattr(lease_check, "RELIST_S", 0.01)
    monkeypatch.setattr(lease_check, "LAST_LISTING_MAX_S", NEVER_S)
    provider = RentingProvider(settle_time=60)
    with Cluster.start(shape(group("g", 1)), providers=[provider]) as cluster:
        cluster.wait_converged(DEADLINE_S)
        provider.script.list().answer(provider.list_leases(cluster.shape.run_id), times=2)

        cluster.drain()

        assert cluster.status().warnings == ()

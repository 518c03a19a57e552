"""How `MachinesProvider` rents: at the service's pace, from its offers, and once."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest

from cluster_reconciler import MachinesProvider, ProviderError
from cluster_reconciler.actors.runs.manager.changes import provisioning_errors
from cluster_reconciler.actors.runtime import drain_time
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.machines import OfferGone, Throttled, Traits
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines import listing, orders
from cluster_reconciler.executors.renting import Finding, Offer, Rents
from cluster_reconciler.messages import CreateDeferred, Disposition
from cluster_reconciler.messages.money import PRICE, RENTED_AT
from tests.kits.clocks import SteppedClock
from tests.kits.clouds.machines_kit import (
    Cloud,
    Seller,
    Told,
    attempt,
    failures,
    providing,
    running,
    spec,
)
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.usefixtures("own_state")


def rent(provider, number, **options):
    return provider.create_lease(attempt(number), spec(**options)).lease


@pytest.mark.process
def test_twenty_nodes_under_a_rate_limit_get_twenty_machines():
    cloud = Seller(create=0.05, destroy=0.05, list=0.05, offers=0.3)
    cloud.sold.add("o3")

    with running(cloud, workers(20)) as cluster:
        assert cluster.wait_converged(DEADLINE_S).counts.ready == 20
        assert failures(cluster) == []

    assert (len(cloud.made), cloud.machines, cloud.calls["offers"]) == (20, {}, 1)


def test_rental_requests_are_spaced_to_match_the_clouds_rate_limit_so_that_all_are_accepted(
    paused_clock,
):
    cloud = Seller(create=5)

    with providing(cloud) as provider:
        for number in range(20):
            while deferred := provider.prepare_lease(attempt(number), spec(), math.inf):
                paused_clock.advance(deferred.wait.total_seconds() + 0.001)
            rent(provider, number)

    assert cloud.made[-1] - cloud.made[0] == pytest.approx(19 * 5, rel=0.03)
    assert cloud.refusals == 0


def test_startup_is_aborted_only_when_none_of_the_rented_machines_can_start(monkeypatch):
    monkeypatch.setattr(provisioning_errors, "GRACE_S", 0)
    monkeypatch.setattr(provisioning_errors, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(listing, "CACHE_S", 0.05)
    cloud, errors = Seller(), provisioning_errors.ProvisioningErrorMonitor()
    cloud.boots = True

    def refusal_after(machine, stuck):
        cloud.change(machine, never_starts=True, waiting="no such image")
        until(lambda: str(cluster.status().nodes).count("a change, since") == stuck, "it shows")
        errors.record_event(
            next(e for e in cluster.events(past=True) if e.kind == "blocked"), cluster
        )
        errors.check_blocked_nodes(cluster, print)
        return errors.refusal

    with running(cloud, workers(2)) as cluster:
        until(lambda: len(cloud.machines) == 2, "both are rented")

        assert refusal_after("m0", 1) is None
        assert "its machine cannot start: no such image" in str(refusal_after("m1", 2))


def test_shutting_a_cluster_down_cancels_machine_rentals_still_queued_behind_the_rate_limit():
    cloud = Seller(create=NEVER_S)
    cloud.boots = True

    with running(cloud, workers(40)) as cluster:
        until(lambda: str(cluster.status().nodes).count("its turn") == 39, "39 wait")
        cluster.drain(DEADLINE_S)

    assert (cloud.orders, cloud.machines) == (["o0"], {})


@pytest.mark.slow
def test_cluster_shutdown_does_not_time_out_as_long_as_machines_keep_being_destroyed(monkeypatch):
    def recorded_left(deadline, left=drain_time.DrainDeadline.left):
        now, seconds = clock.monotonic(), left(deadline)
        checked_at.add(now)
        return seconds

    # given a service that lets one machine go at a time
    clock, checked_at, turns = SteppedClock(), set(), threading.Semaphore(0)
    clock.pause()
    monkeypatch.setattr(drain_time, "monotonic", clock.monotonic)
    monkeypatch.setattr(drain_time.DrainDeadline, "left", recorded_left)
    cloud = Seller()
    cloud.boots = True
    cloud.destroy = lambda key: turns.acquire(timeout=DEADLINE_S) and Seller.destroy(cloud, key)

    with running(cloud, workers(6)) as cluster, ThreadPoolExecutor() as threads:
        until(lambda: sum(bool(node.lease_id) for node in cluster.status().nodes) == 6)
        assert cluster.drain_timeout() < timedelta(seconds=6 * 40)
        draining = threads.submit(cluster.drain)
        until(lambda: checked_at, "the drain has begun")

        # when a machine goes every 40 s
        for left in reversed(range(6)):
            clock.advance(40)
            until(lambda: clock.monotonic() in checked_at, "the drain checks its deadline")
            turns.release()
            until(lambda: len(cluster.possibly_left()) == left, "a machine goes")

        # then the drain outlasts its timeout
        draining.result(DEADLINE_S)

    assert cloud.machines == {}


@pytest.mark.parametrize(
    ("deleted", "wasted"),
    [((), 0), ((3,), 0), ((3, 4), 0), (range(3, 20, 2), 0), (range(3, 17), orders.TURNS_MAX)],
)
def test_deleted_nodes_give_up_their_turns_in_the_rate_limited_rental_queue(
    paused_clock, deleted, wasted
):
    queue = orders.CreationThrottle(SimpleNamespace(seconds=4.5, free_at=0))
    due, given, questions = dict.fromkeys(range(20), monotonic()), [], 0

    while due:
        number = min(due, key=due.get)
        paused_clock.advance(due.pop(number) - monotonic())
        if len(given) >= 2 and number in deleted:
            continue
        questions += 1
        if (later := queue.request_turn(attempt(number))) is None:
            given.append(monotonic())
        else:
            due[number] = monotonic() + later[0] + 0.001

    assert len(given) == 20 - len(deleted)
    assert given[-1] - given[0] < (len(given) - 1 + wasted) * 4.5 + 2.5
    assert questions < 20 * 7


def test_a_rental_offer_above_one_nodes_price_limit_is_not_reserved_so_the_next_node_can_take_it(
    paused_clock,
):
    cloud = Seller(create=30)
    with providing(cloud) as provider:
        assert provider.prepare_lease(attempt(0), spec(), 0) == CreateDeferred(price=0.1)

        assert provider.prepare_lease(attempt(1), spec(), 0.1) is None
        lease = rent(provider, 1)

        assert provider.prepare_lease(attempt(0), spec(), 0.1) == CreateDeferred(price=0.11)
        assert provider.prepare_lease(attempt(0), spec(), 0.11).wait > timedelta(seconds=29)
        assert lease.provider_metadata.keys() == {PRICE, RENTED_AT}
        assert lease.provider_metadata[PRICE] == "0.1"
        assert provider.find_lease(attempt(1)).lease == provider.list_leases(1)[0].lease == lease


def test_an_offer_whose_machine_ended_for_lack_of_capacity_is_skipped_and_ranks_last(paused_clock):
    cloud = Seller()
    cloud.boots = True
    cloud.stock = [Offer(name, 0.1, is_single=False) for name in "ab"]

    with providing(cloud) as provider:
        lease = rent(provider, 0)
        cloud.change("m0", alive=False, gone_offer="a")
        with pytest.raises(ProviderError, match="did not start") as raised:
            provider.lookup_endpoint(attempt(0), lease)
        for number, seconds in (1, 179), (2, 720), (3, 2):
            paused_clock.advance(seconds)
            rent(provider, number)

    assert raised.value.error.lacks_capacity
    assert cloud.orders == ["a", "b", "b", "a"]


def test_the_only_offer_is_ordered_again_three_minutes_after_it_lacked_capacity(paused_clock):
    cloud = Seller()
    cloud.boots = True
    cloud.stock = [Offer("a", 0.1, is_single=False)]

    with providing(cloud) as provider:
        lease = rent(provider, 0)
        cloud.change("m0", alive=False, gone_offer="a", cause="no room")
        with pytest.raises(ProviderError, match="did not start: no room"):
            provider.lookup_endpoint(attempt(0), lease)
        paused_clock.advance(179)
        with pytest.raises(ProviderError, match=r"is unavailable \(no room\); wait"):
            rent(provider, 1)
        paused_clock.advance(2)
        rent(provider, 2)

    assert cloud.orders == ["a", "a"]


def test_concurrent_rentals_get_different_offers_from_a_single_search(paused_clock):
    cloud = Seller()
    with providing(cloud) as provider:
        threads = [threading.Thread(target=rent, args=(provider, n)) for n in range(16)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    assert (len(set(cloud.orders)), len(cloud.orders), cloud.calls["offers"]) == (16, 16, 1)


def test_offers_are_searched_again_when_the_cached_offers_run_out():
    cloud = Seller(stock=1)
    with providing(cloud) as provider:
        rent(provider, 0)
        cloud.stock.append(Offer("new", 0.5))
        rent(provider, 1)
        with pytest.raises(ProviderError, match="every offer that fits is taken"):
            rent(provider, 2)

    assert cloud.orders == ["o0", "new"]


@pytest.mark.parametrize("refusal", [OfferGone("sold"), Throttled("slow down", retry_after=0.05)])
def test_a_sold_out_or_throttled_rental_is_retried_without_a_node_failure(refusal):
    cloud, refusals = Seller(), [refusal]
    cloud.boots = True

    def refusing(order):
        if refusals:
            raise refusals.pop()
        return Seller.rent(cloud, order)

    cloud.rent = refusing
    with running(wrap_plug_in(cloud, "ssh", []), workers(1)) as cluster:
        until(lambda: cloud.machines, "it is rented")
        assert failures(cluster) == []

    assert cloud.orders == ["o1" if isinstance(refusal, OfferGone) else "o0"]


def test_a_rental_request_with_an_unknown_outcome_is_not_repeated_and_its_offer_is_not_reused():
    cloud = Seller()
    cloud.settle_time, cloud.is_blind = 60, True
    cloud.rent = lambda order: [Seller.rent(cloud, order), 1 / 0]
    with providing(cloud) as provider:
        for _ in range(2):
            with pytest.raises(ProviderError) as raised:
                rent(provider, 0)
            assert raised.value.error.disposition is Disposition.AMBIGUOUS
        del cloud.rent
        rent(provider, 1)
        cloud.is_blind = False
        lease = rent(provider, 0)

    assert (cloud.orders, lease.lease_id, lease.provider_metadata[PRICE]) == (
        ["o0", "o1"], "m0", "0.1",
    )  # fmt: skip


@pytest.mark.parametrize("is_ending", [False, True])
def test_a_second_cloud_machine_with_the_same_tags_as_a_nodes_machine_is_destroyed(is_ending):
    cloud = Cloud()
    cloud.boots = True
    with providing(cloud) as provider:
        lease = rent(provider, 0)
        if not is_ending:
            provider.lookup_endpoint(attempt(0), lease)
        cloud.create("twin", cloud.machines["m0"].tags, None)

        provider.list_leases(1)
        if is_ending:
            assert provider.destroy_lease(attempt(0), lease.handle)

        until(lambda: [*cloud.machines] == ["m0"] * (not is_ending), "the second one goes")


@pytest.mark.parametrize(
    ("dies", "is_spot", "was_used", "following"),
    [
        (False, False, False, "o1"),
        (True, False, False, "o1"),
        (True, False, True, "o1"),
        (True, True, False, "o1"),
        (True, True, True, "o0"),
    ],
)
@pytest.mark.parametrize("is_new", [True, False])
def test_a_host_whose_machine_failed_is_not_rented_next_unless_the_cause_was_a_normal_spot_preemption(
    dies, is_spot, was_used, following, is_new
):
    cloud = Seller()
    cloud.boots, cloud.stock[0] = True, Offer("o0", 0.1, host="h0", is_spot=is_spot)
    with providing(cloud) as provider:
        lease = rent(provider, 0)
        record = provider._source.records.get_or_blank(attempt(0))
        record.has_had_login, record.is_new = was_used, is_new or not dies
        cloud.change("m0", alive=not dies)
        provider.list_leases(1)
        provider.destroy_lease(attempt(0), lease.handle)

        rent(provider, 1)

    assert cloud.orders == ["o0", following]


def test_an_offer_above_the_maximum_price_is_rented_only_after_the_user_raises_that_maximum(
    paused_clock,
):
    with providing(Seller()) as provider:
        with pytest.raises(ProviderError, match=r"the cheapest costs \$0.10") as raised:
            provider.prepare_lease(attempt(0), spec(max_price="0.05"), math.inf)
        assert raised.value.error.needs_user

        assert rent(provider, 0, max_price="0.1").provider_metadata[PRICE] == "0.1"


def test_an_offer_without_a_price_is_refused_when_the_run_has_a_budget(paused_clock):
    cloud, told = Seller(), Told(limited=True)
    cloud.stock = [Offer("o", None)]
    with providing(cloud, told) as provider:
        with pytest.raises(ProviderError, match="`budget` cannot be enforced") as raised:
            provider.prepare_lease(attempt(0), spec(), 1)
        assert raised.value.error.needs_user

        told.limited = False
        assert rent(provider, 0).provider_metadata.keys() == {RENTED_AT}


@pytest.mark.process
def test_a_machine_is_charged_at_its_reduced_rate_while_booting_and_at_full_price_once_reachable():
    cloud, told = Seller(), Told()
    with providing(cloud, told) as provider:
        lease = rent(provider, 0)
        cloud.change("m0", price=0.12, price_now=0.01)
        provider.list_leases(1)
        until(lambda: provider.lookup_endpoint(attempt(0), lease).endpoint, "it answers")
        provider.list_leases(1)

    assert told.rates == [0.01, 0.12]


def test_an_old_plug_in_still_works_if_its_attribute_names_clash_with_later_additions_to_the_api():
    class Released(Cloud):
        traits, pace, offers = {"sells": True}, 3, property(lambda self: 1 / 0)

    provider = MachinesProvider(wrap_plug_in(Released(), "ssh", []))

    assert (Capabilities.of(provider).prices, provider.list_offers(spec().shape)) == ("unknown", [])
    assert rent(provider, 0).lease_id == "m0"
    provider.close()


def test_secrets_are_redacted_from_the_diagnostics_and_errors_of_a_provider_plug_in(paused_clock):
    cloud = Seller()
    cloud.diagnose = lambda groups: [Finding("key", "error", "sesame is wrong", "get another")]

    def offers(shape):
        raise ProviderError("sesame is wrong", needs_user=True)

    cloud.offers = offers
    with providing(wrap_plug_in(cloud, "ssh", ["sesame"])) as inner:
        provider = wrap_plug_in(inner, "other", [])
        assert (isinstance(provider, Rents), Capabilities.of(provider).prices) == (True, "known")
        assert provider.diagnose([])[0].text == "*** is wrong"
        with pytest.raises(ProviderError, match=r"\*\*\* is wrong") as raised:
            provider.prepare_lease(attempt(0), spec(), 0)
        assert raised.value.error.needs_user


def test_doctor_command_falls_back_to_listing_machines_if_a_plug_in_has_no_diagnose_method():
    cloud = Cloud()
    with providing(cloud) as provider:
        [good] = provider.diagnose([])
        cloud.list = lambda tags: 1 / 0
        [bad] = provider.diagnose([])

    assert (good.level, bad.level, cloud.made) == ("ok", "error", [])
    assert "ZeroDivisionError" in bad.text
    assert bad.advice


def test_setting_an_owner_name_lets_a_provider_find_its_machines_without_local_state(
    tmp_path, monkeypatch
):
    cloud, found = Cloud(), []
    for number, owner in enumerate(["ada", "ada", ""]):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / str(number)))
        provider = MachinesProvider(cloud, owner=owner)
        found.append(len(provider.list_leases(1)))
        rent(provider, number)
        provider.close()

    assert found == [0, 1, 0]


def test_a_host_on_the_avoid_list_is_rented_only_as_a_last_resort(
    paused_clock,
):
    cloud, told = Seller(stock=2), Told()
    with providing(cloud, told) as provider:
        provider.watch_avoided_hosts(lambda _node: frozenset({"h0"}))
        lease = rent(provider, 0)

        assert provider.prepare_lease(attempt(1), spec(), math.inf).wait
        assert told.waiting[attempt(1)] == "an offer on another host than h0, which is avoided"
        assert provider.destroy_lease(attempt(0), lease.handle)
        cloud.sold.add("o1")
        rent(provider, 1)

    assert cloud.orders == ["o1", "o1", "o0"]


def test_a_plug_in_is_told_which_hosts_to_avoid_only_if_it_has_a_create_avoiding_method():
    plain, able, asked = Cloud(), Cloud(), []
    able.traits = Traits()
    able.create_avoiding = lambda *given: asked.append(given[3]) or able.create(*given[:3])

    for cloud in plain, able:
        with providing(wrap_plug_in(cloud, "ssh", ())) as provider:
            provider.watch_avoided_hosts(lambda _node: frozenset({"b", "a"}))
            rent(provider, 0)

    assert (len(plain.machines), len(able.machines), asked) == (1, 1, [["a", "b"]])

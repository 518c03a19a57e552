"""Bills, `per_hour`, `total` and the limit on failed rentals, with the real driver and executors."""

from datetime import timedelta
from math import inf

import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import T0, group, shape
from cluster_reconciler.decider.account import Bill
from cluster_reconciler.decider.budget import max_price_per_machine
from cluster_reconciler.decider.folding.results import with_updated_bill
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Budget
from cluster_reconciler.messages.money import (
    KEEPS_DISK,
    PRICE,
    RENTED_AT,
    dollars,
    parse_price_or_zero,
)
from tests.kits.decider.broken.budget import BROKEN_BUDGET, HOUR, MINUTE, Rented, new_node
from tests.kits.decider.lives_kit import World, gang, job, service

# -- the estimate ---------------------------------------------------------------------------------


def test_estimated_spend_matches_the_providers_bill_through_a_replacement_and_a_drain():
    world = Rented(group("g", 2), prices=(0.5, 1.5, 0.25))

    world.run(HOUR)
    world.lose("g-0")
    world.run(HOUR)
    rate = world.status().spend.per_hour
    world.cluster.tell(msg.Drain())
    world.run(HOUR)

    spend = world.status().spend
    assert (rate, spend.per_hour, spend.machines) == (1.75, 0, 0)
    assert spend.total == pytest.approx(world.provider.cost) == pytest.approx(3.75, abs=0.01)


def test_a_run_that_rents_nothing_has_no_spend():
    assert World(job()).status().spend is None


def test_estimated_spend_follows_the_hourly_rates_that_a_machine_reports():
    world = Rented(group("g", 1), prices=(2.0,))

    world.cluster.observe("g-0", 1, msg.RateObserved(0.1))
    world.run(HOUR)
    world.cluster.observe("g-0", 1, msg.RateObserved(2.0, unseen=HOUR))
    world.cluster.observe("g-0", 1, msg.RateObserved(float("nan")))
    world.run(HOUR)

    assert world.status().spend.total == pytest.approx(4.1, abs=0.001)
    assert world.status("g-0").price == 2.0


def test_a_possibly_created_machine_counts_against_the_budget_until_it_is_confirmed_absent():
    def given(script):
        script.create("g-0").fail(TimeoutError(), times=1)

    world = Rented(group("g", 2), budget=Budget(per_hour=1.5), settle_time=60, given=given)

    world.run(50)
    assert (world.live, world.status().spend.per_hour) == (frozenset(), 1.0)
    world.run(20)
    assert len(world.live) == 1
    assert world.status().spend.total == pytest.approx(world.provider.cost, abs=1e-6)


@pytest.mark.parametrize(
    ("metadata", "since"),
    [
        ({PRICE: "2", RENTED_AT: (T0 - HOUR).isoformat()}, T0 - HOUR),
        ({PRICE: "2", RENTED_AT: (T0 + HOUR).isoformat()}, T0),
        ({PRICE: "2", RENTED_AT: "2026-01-01T00:00"}, T0),
        ({PRICE: "2"}, T0),
        ({PRICE: "free", RENTED_AT: T0.isoformat()}, None),
    ],
)
def test_a_machines_cost_is_counted_from_the_rental_start_that_its_provider_reports(
    metadata, since
):
    node = new_node()
    lease = msg.LeaseFacts("memory", "m", provider_metadata=metadata)

    bill = with_updated_bill(replace(node, record=replace(node.record, lease=lease)), T0).bill

    assert bill == (since and Bill(2.0, 2.0, since, is_certain=True))


@pytest.mark.parametrize(
    ("lasts", "cost"), [(None, 1 + 2 * 10), (HOUR, 1 + 2 * 1), (HOUR * 20, 1 + 2 * 10)]
)
def test_the_cost_estimate_assumes_full_price_during_a_reconciler_outage_until_the_machine_shuts_down(
    lasts, cost
):
    assert Bill(2.0, 0.1, T0, 1.0).with_unattended_cost(T0 + 10 * HOUR, lasts).before == cost


# -- per_hour -------------------------------------------------------------------------------------


def test_a_job_that_would_exceed_the_hourly_budget_says_so_and_starts_once_another_job_ends():
    world = Rented(job(count=3), budget=Budget(per_hour=2.5))
    assert sorted(world.running) == ["g-0", "g-1"]
    assert world.status("g-2").waits_for == (
        "enough budget.per_hour: its machine costs $1.00/h, and $0.50 of $2.50 is left; "
        "raise the budget, or lower a count"
    )

    world.exit("g-0")

    assert sorted(world.running) == ["g-1", "g-2"]
    assert world.status("g-2").consecutive_failures == 0


@pytest.mark.parametrize("budget", [Budget(per_hour=3), Budget(total=100), None])
def test_raising_the_budget_starts_waiting_nodes_and_lowering_it_destroys_none(budget):
    world = Rented(group("g", 3), budget=Budget(per_hour=1))

    world.change(group("g", 3), budget=budget)
    world.change(group("g", 3), budget=Budget(per_hour=0.5))

    assert len(world.ready) == len(world.provider.ledger) == 3


def test_a_node_waiting_for_budget_starts_when_the_price_falls():
    world = Rented(group("g", 2), budget=Budget(per_hour=1.5))
    world.provider.prices = (0.5,)

    world.run(61)

    assert world.provider.per_hour == 1.5


def test_a_gang_over_the_hourly_budget_does_not_block_a_cheaper_group():
    limits = {"memory": msg.ProviderLimits(1)}
    world = Rented(gang("a", 5), group("b", 3), budget=Budget(per_hour=4), limits=limits)

    assert world.ready == {"b-0", "b-1", "b-2"}
    assert "whole gangs" in world.status("a-0").waits_for


def test_two_gangs_that_exceed_the_hourly_budget_run_one_after_the_other():
    pace = timedelta(seconds=5)
    world = Rented(gang("a", 3), gang("b", 3), budget=Budget(per_hour=4), pace=pace)

    world.run(30)
    first = sorted(world.running)
    assert (len(first), world.provider.per_hour) == (3, 3)
    world.exit(*first)
    world.run(30)

    assert len(world.running) == 3
    assert not world.running.keys() & set(first)


def test_raising_the_max_price_setting_does_not_restart_a_running_service():
    def priced(most):
        return service(shape=msg.DesiredNodeShape(options={"max_price": most}))

    world = Rented(priced("1"))

    world.change(priced("2"), budget=None)

    assert world.commands() == [(1, "run")]


# -- pace and queues ------------------------------------------------------------------------------


def test_waiting_for_the_providers_rate_limit_to_create_a_machine_does_not_count_as_a_retry():
    world = Rented(group("g", 10), pace=timedelta(seconds=4.5))

    world.run(14)
    assert len(world.ready) == 4
    assert not world.told("retry")
    world.cluster.tell(msg.Drain())
    world.run(60)

    assert (len(world.provider.ledger), world.live) == (4, frozenset())


def test_a_rate_limited_machine_request_is_retried_without_counting_as_a_failure():
    error = Throttled("too many requests", retry_after=12)
    world = Rented(group("g", 1), given=lambda script: script.create().fail(error, times=1))

    assert world.run_until(lambda: world.ready, 20) == pytest.approx(12, abs=0.2)
    assert not world.told("retry")


def test_shutdown_does_not_wait_for_a_machine_whose_creation_was_postponed():
    cluster = SteppingCluster(shape(group("g", 1)))
    [create] = cluster.drive()
    cluster.tell(msg.Drain())
    cluster.drive()

    cluster.succeed(create, msg.CreateDeferred(HOUR, 1.0))
    cluster.drive()

    assert not cluster.state.nodes


@pytest.mark.slow
def test_the_timeout_for_getting_a_machines_address_pauses_while_the_provider_queues_the_machine():
    def given(script):
        script.lookup().play(lambda *_: msg.EndpointLookup(is_queued=True), 400)

    world = Rented(group("g", 1), endpoint_delay=MINUTE, given=given)

    world.run(15 * MINUTE)

    assert (world.ready, len(world.provider.ledger)) == ({"g-0"}, 1)


# -- total ----------------------------------------------------------------------------------------


def test_a_run_saves_its_outputs_and_shuts_down_before_exceeding_its_total_budget():
    world = Rented(job(count=2, outputs=("model.pt",)), budget=Budget(total=10))
    assert world.status().spend.stops_in == 5 * HOUR - timedelta(minutes=5, seconds=10)

    world.run(6 * HOUR)

    assert (len(world.told("fetched")), world.live) == (2, frozenset())
    assert 9.8 < world.provider.cost < 10
    assert world.status().spend.is_spent
    assert "".join(world.told("budget_spent")) == (
        "None about $9.83 of budget.total = $10.00 is spent: stopping all nodes and fetching "
        "their outputs; raise the total to go on"
    )


def never_fetches(script):
    script.fetch().play(lambda call, _effect: msg.Fetching(call.number), None)


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
def test_a_fetch_that_would_exceed_the_total_budget_is_abandoned(is_down):
    budget = Budget(total=1, margin=MINUTE)
    world = Rented(job(outputs=("model.pt",)), budget=budget, given=never_fetches)
    world.run(58.5 * MINUTE)
    if is_down:
        world.cluster.tell(msg.Drain())

    world.run(80)
    assert (len(world.live), world.seconds_left()) == (1, 10)
    world.run(10)

    assert not world.live
    assert world.provider.cost < 1
    assert "set a longer budget.margin" in world.told("warning")[-1]
    assert world.status().spend.is_spent != is_down


@pytest.mark.slow
def test_running_out_of_budget_does_not_destroy_a_machine_with_unfetched_outputs_on_a_persistent_disk():
    budget = Budget(total=1, margin=MINUTE)
    world = Rented(job(outputs=("model.pt",)), budget=budget, given=never_fetches)
    world.node("g-0").record.lease.provider_metadata[KEEPS_DISK] = "0.01"

    world.run(61 * MINUTE)

    spend = world.status().spend
    assert (len(world.live), world.seconds_left(), spend.disks_per_day) == (1, timedelta(0), 0.24)


@pytest.mark.parametrize(("fetch_s", "more_s"), [(1200, 1200), (10**6, 2.5 * 3600)])
def test_a_run_with_a_budget_stops_earlier_when_fetching_its_outputs_is_expected_to_take_longer(
    fetch_s, more_s
):
    world = Rented(job(outputs=("model.pt",)), budget=Budget(total=10))
    before = world.status().spend.stops_in

    world.cluster.observe("g-0", 1, msg.RateObserved(1.0, fetch_s=fetch_s))
    world.settle()

    assert (before - world.status().spend.stops_in).total_seconds() == pytest.approx(more_s, abs=1)


def after_a_weekend(how, *others):
    world = Rented(job(), *others, budget=Budget(total=5))
    world.node("g-0").record.lease.provider_metadata[KEEPS_DISK] = "0.01"
    if how == "frozen":
        world.cluster.clock.advance(60 * HOUR)
    else:
        world.cluster.observe("g-0", 1, msg.RateObserved(1.0, unseen=60 * HOUR))
    world.run(1)
    return world


@pytest.mark.parametrize("how", ["frozen", "asleep"])
@pytest.mark.parametrize(("so_far", "is_spent"), [(1.6, False), (5.0, True), (None, True)])
def test_a_reconciler_waking_from_sleep_waits_for_actual_costs_before_declaring_the_budget_spent(
    how, so_far, is_spent
):
    world = after_a_weekend(how)
    world.change(job(count=2), budget=Budget(total=5))
    assert (world.status().spend.is_spent, len(world.live)) == (False, 1)
    assert "whether budget.total is spent" in world.status("g-1").waits_for

    world.cluster.observe("g-0", 1, msg.RateObserved(1.0, so_far=so_far, has_told=True))
    world.run(1)

    assert (world.status().spend.is_spent, "g-1" in world.running) == (is_spent, not is_spent)


def test_known_machine_costs_can_exhaust_the_budget_even_while_another_machines_cost_is_unknown():
    assert after_a_weekend("frozen", group("other", 1)).status().spend.is_spent


def test_time_that_the_reconciler_was_suspended_does_not_count_as_part_of_a_provider_outage():
    def is_away(*_):
        error = ProviderError("no network")
        error.error = replace(error.error, is_away=True)
        raise error

    world = Rented(job(outputs=("a",), fetch_timeout=10))
    world.provider.script.fetch("g-0").play(is_away, None)
    world.exit("g-0")

    world.cluster.clock.advance(60 * HOUR)
    world.run(10 * MINUTE)

    assert world.live


def test_a_cost_reported_by_the_machine_corrects_the_spend_estimate():
    world = Rented(group("g", 1), prices=(2.0,))
    world.run(10 * HOUR)

    world.cluster.observe("g-0", 1, msg.RateObserved(2.0, so_far=6.5))
    world.run(HOUR)

    assert world.status().spend.total == pytest.approx(8.5, abs=0.001)


def test_the_cost_estimate_counts_only_disk_charges_after_a_machine_has_powered_itself_off():
    bill = Bill(2.0, 2.0, T0).with_unattended_cost(T0 + 10 * HOUR, 3 * HOUR, 0.1)

    assert bill.before == pytest.approx(6.7)


@pytest.mark.slow
def test_lowering_the_budget_below_the_spend_still_leaves_time_to_fetch_outputs():
    work = job(outputs=("model.pt",)), group("free", 0)
    world = Rented(*work, given=never_fetches)
    world.run(10 * HOUR)

    world.change(*work, budget=Budget(total=1, margin=MINUTE))
    world.run(50)
    assert (len(world.live), world.seconds_left()) == (1, 10)
    world.run(10)

    assert not world.live


def test_lowering_the_budget_to_almost_zero_still_leaves_five_minutes_to_fetch_outputs():
    world = Rented(job(outputs=("model.pt",)), given=never_fetches)
    world.run(HOUR)

    world.change(job(outputs=("model.pt",)), budget=Budget(total=0.001))
    world.run(10)

    assert (len(world.live), world.seconds_left()) == (1, 300)


def test_a_run_stops_at_once_if_its_budget_cannot_pay_for_the_time_reserved_for_shutdown():
    world = Rented(group("g", 1), budget=Budget(total=1, margin=2 * HOUR))

    assert world.status().spend.is_spent
    assert not world.live


@pytest.mark.parametrize(("per_hour", "hours"), [(None, 2), (2, 4)])
def test_a_machines_allowed_run_time_leaves_budget_for_the_machines_that_are_still_to_be_rented(
    per_hour, hours
):
    world = Rented(group("g", 4), budget=Budget(per_hour, total=8), pace=HOUR)
    assert (len(world.live), world.seconds_left()) == (1, hours * 3600)

    world.cluster.update_desired(
        replace(world.cluster.desired, groups=(group("g", 8),), generation=2)
    )
    world.cluster.drive()

    assert world.seconds_left() == (hours if per_hour else 1) * 3600


def test_an_hourly_budget_alone_does_not_limit_how_long_a_rented_machine_may_run():
    assert Rented(group("g", 1), budget=Budget(per_hour=1)).seconds_left() is None


# -- failed rentals -------------------------------------------------------------------------------


def refuses_logins(script, node=None, times=None):
    error = ProviderError("machine 7: login refused", msg.Disposition.ATTEMPT_ENDING)
    script.lookup(node).fail(error, times=times)


def test_renting_for_a_service_pauses_after_three_unusable_machines_and_resumes_on_a_manual_restart():
    world = Rented(service(), endpoint_delay=timedelta(seconds=1), given=refuses_logins)

    world.run(50 * MINUTE)
    assert (len(world.provider.ledger), world.live) == (3, frozenset())
    assert "".join(world.told("blocked")) == (
        "g-0 3 rented machines in a row were unusable: machine 7: login refused; the next "
        "machine is rented in an hour, or after `restart g-0`"
    )
    world.order("restart", "g-0")
    world.run(MINUTE)

    assert len(world.provider.ledger) == 6


def test_a_gang_fails_when_one_member_gets_no_usable_machine():
    def given(script):
        refuses_logins(script, "g-1")

    world = Rented(gang(), endpoint_delay=timedelta(seconds=1), given=given)

    world.run(MINUTE)

    assert (len(world.provider.ledger), world.live) == (5, frozenset())
    assert "machine 7: login refused" in world.status().failure


def test_a_working_machine_resets_the_count_of_failed_rentals():
    def given(script):
        refuses_logins(script, times=2)

    world = Rented(group("g", 1), endpoint_delay=timedelta(seconds=1), given=given)
    world.run(MINUTE)

    assert (world.ready, world.node("g-0").failed_rentals) == ({"g-0"}, 0)


def test_a_provider_error_that_needs_the_user_is_reported_once_and_retried():
    error = ProviderError("no credit; add some", needs_user=True)
    world = Rented(group("g", 1), given=lambda script: script.create().fail(error, times=4))

    world.run(MINUTE)

    assert (world.told("blocked"), world.ready) == (["g-0 no credit; add some"], {"g-0"})


# -- mapped ports ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("endpoint", "value"),
    [
        (msg.HostEndpoint("192.0.2.1", peer_ports=((80, 41080),)), "192.0.2.1:41080"),
        (msg.HostEndpoint("2001:db8::1"), "[2001:db8::1]:80"),
        (msg.LocalEndpoint("/here"), "127.0.0.1:80"),
    ],
)
def test_a_reference_to_another_nodes_port_resolves_to_a_host_and_port_that_peers_can_reach(
    endpoint, value
):
    def given(script):
        script.create("s-0").play(lambda _, effect: replace(effect(), endpoint=endpoint), 1)

    world = Rented(service("s"), service("w", env={"S": "address:s-0:80"}), given=given)

    assert world.running["w-0"].boot.env == {"S": value}


# -- values and checks ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("budget", "said"),
    [
        (Budget(), "sets no limit"),
        (Budget(per_hour=0), "budget.per_hour must be an amount"),
        (Budget(total=float("nan")), "budget.total must be an amount"),
        (Budget(total=1, margin=-1), "budget.margin must be a duration above 0"),
    ],
)
def test_an_empty_or_invalid_budget_is_refused(budget, said):
    with pytest.raises(msg.ShapeError, match=said):
        replace(shape(), budget=budget).canonical()


def test_prices_are_parsed_leniently_and_formatted_as_dollars():
    assert [parse_price_or_zero(one) for one in ("0.5", None, "inf", "-1", "?")] == [
        0.5,
        0,
        0,
        0,
        0,
    ]
    shown = [dollars(one) for one in (0, 0.0004, 0.085, 0.5, 1234.567)]
    assert shown == ["$0.00", "$0.0004", "$0.085", "$0.50", "$1,234.57"]


@pytest.mark.parametrize(("said", "check"), BROKEN_BUDGET)
def test_invariant_checks_report_each_budget_violation(said, check):
    with pytest.raises(AssertionError, match=said):
        check()


@pytest.mark.parametrize(("hours", "is_kept"), [(23, True), (25, False)])
def test_fetching_outputs_waits_up_to_a_day_for_a_provider_outage_before_the_machine_is_destroyed(
    hours, is_kept
):
    world = Rented(job(outputs=("a",), fetch_timeout=10))
    away = ProviderError("its API is away", retry_after=hours * HOUR, is_away=True)
    world.provider.script.fetch("g-0").fail(away, times=None)

    world.exit("g-0")
    world.run(26 * HOUR)

    assert bool(world.live) == is_kept


@pytest.mark.parametrize(
    ("budget", "other", "share"),
    [
        (None, ("cloud", {"gpu": "H100"}), inf),
        (Budget(per_hour=6.0), ("cloud", {}), 2.0),
        (Budget(per_hour=6.0), ("free", {}), 3.0),
        (Budget(per_hour=6.0), ("cloud", {"max_price": "5"}), 0.5),
        (Budget(per_hour=6.0), ("cloud", {"gpu": "H100"}), 0.0),
        (Budget(total=41.0), ("cloud", {"gpu": "H100"}), 2.0),
        (Budget(total=41.0, margin=10 * HOUR), ("free", {}), 1.0),
    ],
)
def test_the_price_limit_for_a_machine_is_its_share_of_the_remaining_budget(budget, other, share):
    provider, options = other
    own = msg.RunNodeGroupSpec(1, "own", count=2, provider="cloud")
    wanted = replace(own.shape, options=options)
    groups = own, replace(own, group_id="other", count=1, provider=provider, shape=wanted)
    run = msg.ClusterShape(run_id=1, groups=groups, budget=budget)

    assert (
        max_price_per_machine(run, run.expand()["own-0"], {"cloud"}, 10 * HOUR, spent=1.0) == share
    )


def test_the_total_budget_sets_no_hourly_price_cap_without_a_minimum_run_time():
    rented = msg.RunNodeGroupSpec(1, "rented", count=2, provider="cloud")
    run = msg.ClusterShape(run_id=1, groups=(rented,), budget=Budget(total=41.0))

    limit = max_price_per_machine(run, run.expand()["rented-0"], {"cloud"}, alone=None, spent=1.0)

    assert limit == inf


def lacks_capacity(script, node=None, times=None):
    error = ProviderError("machine 7 did not start", msg.Disposition.ATTEMPT_ENDING)
    error.error = replace(error.error, lacks_capacity=True)
    script.lookup(node).fail(error, times=times)


@pytest.mark.parametrize(
    "wanted",
    [job(retries=0), job(retries=0, setup="x"), job(retries=0, reuse=True), service(), gang()],
    ids=["job", "setup", "pool", "service", "gang"],
)
def test_machines_that_end_for_lack_of_capacity_are_replaced_at_once_and_at_no_cost(wanted):
    def given(script):
        lacks_capacity(script, times=10)

    world = Rented(wanted, endpoint_delay=timedelta(seconds=1), given=given)

    world.run(MINUTE)

    assert len(world.provider.ledger) == 10 + len(world.live) == 10 + wanted.count
    assert world.provider.lives.running and not world.told("blocked")
    nodes = world.cluster.state.nodes.values()
    assert {(node.failed_rentals, node.life.tries) for node in nodes} == {(0, 0)}

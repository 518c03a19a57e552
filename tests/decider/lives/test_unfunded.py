"""What `budget.total` does to a run in which a job lists providers.

A rented machine costs a dollar an hour, so the default total ends one rental after 55 minutes.
"""

import pytest
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.runtime.errors import BudgetSpent, JobsFailed
from cluster_reconciler.actors.store.first_state import is_rental_budget_spent
from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.money import KEEPS_DISK
from tests.kits.decider.broken.budget import HOUR, MINUTE, Rented
from tests.kits.decider.lives_kit import gang, job, service
from tests.kits.decider.renting import RentingProvider

pytestmark = pytest.mark.slow


def total(dollars):
    return msg.Budget(total=dollars, margin=5 * MINUTE)


def sweep(count=2, providers=("memory", "cloud"), **keys):
    """A job with one place at each provider."""
    alone = job(count=count, **keys)
    entries = tuple(ListedProvider(name, alone.shape, alone.boot, parallel=1) for name in providers)
    return replace(alone, provider=providers[0], providers=entries)


def rented(spec):
    return replace(spec, provider="cloud")


class Mixed(Rented):
    """The provider "memory" is free, while "cloud" and "dear" rent their machines."""

    def __init__(self, *groups, dollars=1):
        def providers(now):
            self.cloud = RentingProvider(kind="cloud", now=now)
            self.dear = RentingProvider(kind="dear", now=now)
            self.dear.prices = (3.0,)
            return [MemoryProvider(now=now), self.cloud, self.dear]

        first = replace(shape(*groups), budget=total(dollars))
        SteppingWorld.__init__(self, first, retry=NO_JITTER, providers=providers)
        self.run(1)

    @property
    def places(self):
        """The provider of each command that really runs."""
        return {life.identity.node: p.kind for p in self.providers for life in p.lives.running}

    @property
    def spend(self):
        return self.status().spend

    def exit(self, *nodes, code=0):
        for node in nodes:
            (provider,) = (p for p in self.providers if p.kind == self.places[node])
            provider.exit(self.identity(node), code)
            self.run(1)


def test_a_rented_task_goes_on_at_the_free_provider_with_its_files_and_its_only_try():
    world = Mixed(sweep(retries=0, outputs=("model",), checkpoints=("model",)))
    assert world.places == {"g-0": "memory", "g-1": "cloud"}

    world.run(2 * HOUR)

    assert world.places == {"g-0": "memory"}
    assert (world.spend.rentals_ended, world.spend.is_spent) == (True, False)
    assert world.cluster.state.backlogs["g"].entries["cloud"].availability == "budget_spent"

    world.exit("g-0")
    life = world.cluster.state.nodes["g-1"].life
    assert (world.places, life.tries, life.resumes) == ({"g-1": "memory"}, 0, "/results/g-1")

    world.exit("g-1")
    assert not world.cluster.wait_finished(1).spend.is_spent
    assert (len(world.commands("g-0")), len(world.cloud.ledger)) == (1, 1)
    assert world.cloud.cost < 1


def test_a_success_whose_fetch_outlasts_the_end_of_the_rentals_is_not_repeated():
    world = Mixed(sweep(outputs=("model",)))
    world.run(55 * MINUTE - MINUTE / 20)
    world.cloud.script.fetch("g-1").fail(ProviderError("no route"), times=4)
    world.exit("g-0", "g-1")

    world.run(HOUR)

    assert world.states == {"g-0": "succeeded", "g-1": "succeeded"}
    assert (world.spend.rentals_ended, world.spend.is_spent) == (True, False)
    assert not world.commands("g-1")


def test_each_providers_spend_matches_its_ledger_in_the_status_and_the_state_file():
    world = Mixed(sweep(4, ("memory", "cloud", "dear")), dollars=100)

    world.run(HOUR)
    world.lose("g-1")
    world.run(HOUR)
    world.exit("g-2")
    world.run(HOUR)

    billed = pytest.approx({"cloud": world.cloud.cost, "dear": world.dear.cost}, abs=0.001)
    assert world.spend.by_provider == billed
    assert world.stored().spend(world.now).by_provider == billed


@pytest.mark.parametrize(
    "paid", [job("p", 2, parallel=1), gang("p", 2), job("p", 2, parallel=1, reuse=True)]
)
def test_a_job_with_only_paid_providers_stops_and_ends_the_run_after_the_free_work(paid):
    world = Mixed(sweep(1), rented(paid), job("next", after=("p",)))

    world.run(2 * HOUR)

    assert (world.places, world.cloud.per_hour) == ({"g-0": "memory"}, 0)
    assert world.status("p-0").wait_kind == "budget"
    assert not world.spend.is_spent

    world.exit("g-0")
    with pytest.raises(BudgetSpent):
        world.cluster.wait_finished(1)
    assert not world.commands("next-0")


@pytest.mark.parametrize("code", [0, 1])
def test_the_result_of_a_paid_step_still_decides_about_the_next_step(code):
    world = Mixed(sweep(), rented(job("p", retries=0)), job("next", after=("p", "g")))
    world.exit("p-0", code=code)

    world.run(2 * HOUR)
    world.exit("g-0", "g-1")

    if code:
        with pytest.raises(JobsFailed):
            world.cluster.wait_finished(1)
    else:
        assert world.places == {"next-0": "memory"}
    assert not world.spend.is_spent


@pytest.mark.parametrize(("server", "budget"), [(group("db", 1), total(10)), (service("db"), None)])
def test_a_rented_service_and_its_clients_stop_until_the_total_is_raised(server, budget):
    groups = sweep(), rented(server), job("client", env={"DB": "address:db-0"}, retries=0)
    world = Mixed(*groups)

    world.run(2 * HOUR)

    assert (world.places, world.cloud.per_hour) == ({"g-0": "memory"}, 0)
    assert world.status("db-0").wait_kind == "budget"
    world.order("start", "db")
    assert "budget.total is spent; raise budget.total" in world.told("refused")[-1]

    world.order("restart", "g-0")  # An order must not make the stop of the service lasting.
    world.change(*groups, budget=budget)
    world.run(1)
    assert (world.cloud.per_hour, world.spend.rentals_ended) == (2, False)
    assert "client-0" in world.places


def test_a_raised_total_ends_the_rentals_again_when_it_is_reached():
    world = Mixed(sweep())
    world.run(2 * HOUR)

    world.change(sweep(), budget=total(2))
    world.run(3 * HOUR)

    assert world.places == {"g-0": "memory"}
    assert 1.9 < world.cloud.cost < 2


def test_removing_the_last_list_after_the_budget_stops_no_free_work_even_at_a_takeover():
    world = Mixed(sweep())
    world.run(2 * HOUR)

    world.change(job(count=2), budget=total(1))
    world.take_over()
    world.run(HOUR)

    assert world.places == {"g-0": "memory", "g-1": "memory"}
    assert len(world.commands("g-0")) == 1


def test_a_takeover_with_the_same_total_rents_nothing_and_keeps_the_spend():
    world = Mixed(sweep(3))
    assert not is_rental_budget_spent(world.stored(), world.cluster.desired)
    world.run(2 * HOUR)
    before = world.spend
    assert is_rental_budget_spent(world.stored(), world.cluster.desired)

    world.take_over()
    world.run(HOUR)

    assert (world.places, len(world.cloud.ledger)) == ({"g-0": "memory"}, 1)
    assert world.spend == before


def test_a_run_without_jobs_ends_once_only_rented_services_are_left():
    world = Mixed(sweep(0), rented(group("db", 1)), group("web", 1))
    world.run(2 * HOUR)
    assert not world.spend.is_spent

    world.change(rented(group("db", 1)), budget=total(1))

    assert world.spend.is_spent


def test_a_stalled_rolling_update_keeps_no_rented_machine_beyond_the_total():
    web = replace(group("web", 2), max_unavailable=1, min_healthy_time=10 * HOUR)
    world = Mixed(sweep(1), rented(web))
    world.change(sweep(1), web, budget=total(1))
    assert world.cloud.per_hour

    world.run(2 * HOUR)

    assert (world.cloud.per_hour, world.cloud.cost < 1) == (0, True)


def test_only_a_rented_machines_outputs_are_given_up_at_the_end_of_the_margin():
    world = Mixed(sweep(outputs=("model",), fetch_timeout=36_000))
    world.run(50 * MINUTE)
    world.provider.script.fetch("g-0").fail(ProviderError("no route"), times=None)
    world.cloud.script.fetch("g-1").fail(ProviderError("no route"), times=None)
    world.exit("g-0")

    world.run(11 * MINUTE)

    assert (world.cloud.per_hour, world.cloud.cost <= 1) == (0, True)
    assert world.states == {"g-0": "finishing", "g-1": "queued"}


def test_work_that_is_left_on_a_rented_disk_ends_the_run_after_the_other_tasks():
    world = Mixed(sweep(3, outputs=("model",)))
    world.cluster.state.nodes["g-1"].record.lease.provider_metadata[KEEPS_DISK] = "0.01"
    world.cloud.script.fetch("g-1").fail(ProviderError("no route"), times=None)
    world.run(61 * MINUTE)

    world.exit("g-0")
    assert not world.spend.is_spent
    world.exit("g-2")

    assert world.spend.is_spent
    assert len(world.cloud.world.leases) == 1


def test_a_task_that_waits_at_a_free_provider_does_not_shorten_the_machines_timers():
    world = Mixed(sweep(3))
    world.provider.script.create("g-2").fail(ProviderError("no room"), times=None)

    world.exit("g-0")

    assert world.seconds_left() == pytest.approx(3600, abs=5)


def test_a_spent_budget_lets_a_command_finish_on_a_free_provider_that_has_left_the_list():
    world = Mixed(sweep())
    only_paid = (sweep(providers=("cloud",)),)
    world.cluster.update_desired(replace(world.cluster.desired, groups=only_paid, generation=2))

    world.run(2 * HOUR)

    assert world.places == {"g-0": "memory"}

    world.exit("g-0")
    assert world.spend.is_spent


def test_an_order_in_doubt_is_settled_within_the_total_although_its_next_try_is_later():
    def lose_the_reply(_call, effect):
        effect()
        raise ProviderError("no answer", msg.Disposition.AMBIGUOUS, retry_after=2 * HOUR)

    world = Mixed(sweep(count=3))
    world.cluster.update_retry(replace(NO_JITTER, max_delay=2 * HOUR))
    world.cloud.script.create("g-2").play(lose_the_reply, 1)
    world.exit("g-1")

    world.run(3 * HOUR)

    assert 0.9 < world.cloud.cost <= 1


def cut_off_at_the_end_of_the_rentals(**keys):
    """Return a world in its margin.  The free provider is idle, and the one of g-1 is off."""
    world = Mixed(sweep(**keys))
    world.exit("g-0")
    script = world.cloud.script
    for calls in script.stop, script.fetch, script.destroy:
        calls().fail(ProviderError("it is off"), times=None)
    world.run(58 * MINUTE)
    return world


@pytest.mark.parametrize("outputs", [(), ("model",)])
def test_an_unseen_success_is_not_repeated_if_its_provider_is_back_within_the_margin(outputs):
    world = cut_off_at_the_end_of_the_rentals(outputs=outputs)
    world.exit("g-1")

    world.cloud.script.clear()
    world.run(HOUR)

    assert (world.states["g-1"], world.places) == ("succeeded", {})
    assert world.cloud.cost <= 1


def test_a_task_stays_at_a_paid_provider_that_is_off_until_its_machine_is_destroyed():
    world = cut_off_at_the_end_of_the_rentals(outputs=("model",))

    world.run(HOUR)
    assert not world.commands("g-1")

    world.cloud.script.clear()
    world.run(2 * MINUTE)
    assert world.places == {"g-1": "memory"}


@pytest.mark.parametrize("outputs", [(), ("model",)])
def test_a_machine_that_never_tells_its_result_is_destroyed_within_the_total(outputs):
    world = Mixed(sweep(outputs=outputs))
    world.cloud.script.stop().fail(ProviderError("no route"), times=None)

    world.run(2 * HOUR)

    assert world.cloud.cost <= 1


def test_a_machine_that_never_tells_its_result_still_gives_its_checkpoint():
    world = Mixed(sweep(outputs=("model",), checkpoints=("model",)))
    world.cloud.script.stop().fail(ProviderError("no answer"), times=None)
    world.slow(world.cloud.script.fetch(), 40)
    world.exit("g-0")

    world.run(2 * HOUR)

    assert world.node("g-1").life.resumes == "/results/g-1"
    assert world.cloud.cost <= 1

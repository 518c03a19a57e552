"""Which nodes leave drained and removed hosts, and when."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider.orders import drains
from cluster_reconciler.decider.orders.drains import HostsOutOfUse, ProviderHost
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Budget, OrderNodes, Room
from tests.kits.decider.listed_services import MINUTE, Workers, crashes_after, entry, workers
from tests.kits.decider.lives_kit import World, job, service

pytestmark = pytest.mark.slow

HOST = ""
"""The host of every simulated machine."""


def hosts_of(provider, state=None):
    marked = {state: frozenset({ProviderHost(provider, HOST)})} if state else {}
    return HostsOutOfUse(frozenset({provider}), **marked)


def facts_of(world):
    view = DriverView(world.cluster._driver)
    return view.state(), view.desired


class DrainedLab(Workers):
    """Workers that run on the lab's only host, which has just been drained."""

    def __init__(self, *groups, **keys):
        super().__init__(*groups, **keys)
        self.run(MINUTE)
        self.at["lab"].slots = 0
        self.hosts = hosts_of("lab", "drained")
        self.staying = ()

    def drain_for(self, seconds):
        """Act as the monitor every five seconds.  Return the lowest number of ready nodes."""
        for delay in range(0, seconds, 5):
            self.after(delay, self._check_hosts)
        return self.fewest_ready(seconds)

    def _check_hosts(self):
        step = drains.choose_moves_off_hosts(self.hosts, (), *facts_of(self))
        self.staying = step.staying.get(HOST, ())
        for request in step.requests:
            self.cluster.tell(request)


@pytest.mark.parametrize(("limit", "fewest"), [(None, 2), (1, 2), (2, 1)])
def test_workers_move_to_the_next_provider_with_their_outputs_within_max_unavailable(limit, fewest):
    group = workers(3, "lab", "spot", max_unavailable=limit, outputs=("state",))
    world = DrainedLab(group, boot_s=20)

    assert world.drain_for(3 * MINUTE) == fewest

    assert (world.places, world.rentals, world.staying) == ({"spot": 3}, 3, ())
    assert all(life.session.life.resumes for life in world.at["spot"].lives.running)


def test_workers_keep_running_during_the_next_providers_wait_which_applies_once():
    world = DrainedLab(workers(2, "lab", entry("spot", 2, wait=2 * MINUTE)))

    assert world.drain_for(2 * MINUTE - 5) == 2
    assert (world.rentals, world.staying) == (0, ())

    world.drain_for(30)
    assert world.places == {"spot": 2}


@pytest.mark.parametrize(
    ("parallel", "keys"),
    [(1, {}), (3, {"spot": 1}), (3, {"budget": Budget(per_hour=1)})],
    ids=["parallel", "capacity", "budget"],
)
def test_workers_that_the_next_provider_cannot_take_keep_running(parallel, keys):
    world = DrainedLab(workers(3, "lab", entry("spot", parallel), max_unavailable=3), **keys)

    world.drain_for(MINUTE)

    assert (world.places, world.staying) == ({"lab": 2, "spot": 1}, ("g-1", "g-2"))


def test_a_healthy_worker_does_not_move_to_a_provider_whose_workers_all_keep_crashing():
    world = DrainedLab(workers(2, entry("lab", 1), "spot"))
    crashes_after(20, world, "spot")
    world.end_command("g-1", 1)
    world.run(MINUTE)

    world.drain_for(30)

    assert (world.on("lab"), world.staying, world.rentals) == (["g-0"], ("g-0",), 1)


@pytest.mark.parametrize(
    ("spot_slots", "place", "staying"), [(5, "lab", ("g-0",)), (1, "demand", ())]
)
def test_a_worker_passes_a_broken_provider_only_if_that_is_full(spot_slots, place, staying):
    world = DrainedLab(workers(2, entry("lab", 1), "spot", "demand"), spot=spot_slots)
    crashes_after(20, world, "spot")
    world.end_command("g-1", 1)
    world.run(5 * MINUTE)

    world.drain_for(2 * MINUTE)

    assert (world.on(place), world.staying) == (["g-0"], staying)


def test_two_services_do_not_both_leave_for_the_last_machine_while_its_order_is_slow():
    groups = (workers(1, "lab", entry("spot", 1), name=name) for name in "ab")
    world = DrainedLab(*groups, spot=1)
    world.at["spot"]._next_at = world.now + timedelta(seconds=25)

    world.drain_for(MINUTE)

    assert (world.places, world.staying) == ({"lab": 1, "spot": 1}, ("b-0",))


@pytest.mark.parametrize("room", [Room.FULL, Room.UNKNOWN])
def test_a_worker_stays_until_the_next_provider_reports_capacity(room):
    world = DrainedLab(workers(1, "lab", "spot"))
    world.at["spot"].room_for = lambda *_: room
    assert (world.drain_for(MINUTE), world.staying) == (1, ("g-0",))

    del world.at["spot"].room_for
    world.drain_for(2 * MINUTE)

    assert world.places == {"spot": 1}


def test_a_worker_passes_a_sold_out_provider_on_its_way_to_one_with_capacity():
    world = DrainedLab(workers(2, "lab", "spot", entry("demand", wait=MINUTE)), spot=0)

    assert world.drain_for(90) == 1

    assert world.places == {"demand": 2}


def test_no_worker_follows_one_that_cannot_start_on_the_next_provider():
    world = DrainedLab(workers(3, "lab", "spot"))
    world.at["spot"].script.start().fail(ProviderError("broken"), times=None)

    assert world.drain_for(MINUTE) == 2

    assert [*world.staying] == world.on("lab")


def test_resuming_the_host_during_the_wait_rents_nothing():
    world = DrainedLab(workers(1, "lab", entry("spot", wait=MINUTE)))
    world.drain_for(30)
    world.hosts = hosts_of("lab")
    state, desired = facts_of(world)
    assert not drains.has_nothing_to_drain(world.hosts, state.backlogs, desired)

    assert (world.drain_for(MINUTE), world.rentals) == (1, 0)

    state, desired = facts_of(world)
    assert drains.has_nothing_to_drain(world.hosts, state.backlogs, desired)
    assert world.entry_status("spot").state == "closed"


def test_only_services_that_fit_on_another_host_leave_a_drained_host():
    world = World(service("s", 2), job("j"))
    hosts, facts = hosts_of(world.provider.kind, "drained"), facts_of(world)

    step = drains.choose_moves_off_hosts(hosts, {"s-0"}, *facts)

    assert step == ([OrderNodes("move", ("s-0",))], {HOST: ("s-1",)})
    assert [identity.node for identity in drains.nodes_needing_host(hosts, *facts)] == [
        "s-0",
        "s-1",
    ]
    assert drains.choose_evictions(hosts, *facts) == []


def test_the_order_of_the_nodes_in_the_state_does_not_decide_which_moves_first():
    world = World(service("s", 2))
    hosts, (state, desired) = hosts_of(world.provider.kind, "drained"), facts_of(world)
    state = replace(state, nodes=dict(reversed([*state.nodes.items()])))

    nodes = drains.nodes_needing_host(hosts, state, desired)

    assert [identity.node for identity in nodes] == ["s-0", "s-1"]


def test_all_nodes_leave_a_removed_host_without_a_check_for_capacity():
    world = World(service("s"), job("j"))
    hosts, facts = hosts_of(world.provider.kind, "removed"), facts_of(world)

    assert drains.nodes_needing_host(hosts, *facts) == {}
    assert drains.choose_evictions(hosts, *facts) == [OrderNodes("evict", ("j-0",))]
    assert drains.choose_moves_off_hosts(hosts, (), *facts) == ([OrderNodes("move", ("s-0",))], {})


def test_a_forced_drain_evicts_services_and_unfinished_jobs():
    world = World(service("s"), job("j", 2))
    world.exit("j-0")

    requests = drains.evict_all_from_hosts(
        {ProviderHost(world.provider.kind, HOST)}, *facts_of(world)
    )

    assert requests == [OrderNodes("evict", ("j-1", "s-0"))]

"""Lost nodes are replaced together only if their provider confirms that their machines are gone."""

from datetime import timedelta

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.actors.testing.words import NO_JITTER, group
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import MachineGone, NodeObserved
from tests.kits.decider.listed_services import entry, running, workers
from tests.kits.decider.lives_kit import World
from tests.kits.driver.taken_back import BOOT_S, LEASE_CHECK_S, Service
from tests.kits.trace.replay_kit import lines_of, proved, trace_world


def service(count=6, then_s=600, **keys):
    return Service(count, retry=NO_JITTER, **keys).converge(then_s)


def lookups(world):
    return len(world.provider.world.calls(CallKind.FIND_LEASE))


@pytest.mark.parametrize("reports", [True, False], ids=["reported", "only unlisted"])
@pytest.mark.parametrize("restart_on", ["new-machine", "same-machine"])
def test_five_machines_that_are_taken_back_are_replaced_within_one_boot(reports, restart_on):
    world = service(5, restart_on=restart_on)

    world.take_back(reports=reports)

    assert world.seconds_until_whole() < BOOT_S + 4 * LEASE_CHECK_S
    assert world.cluster.status().warnings == ()


def test_each_confirmed_loss_costs_one_lookup():
    world = service()

    world.take_back()
    world.seconds_until_whole()

    assert lookups(world) == 4


@pytest.mark.parametrize("moves", [False, True])
def test_a_service_that_lists_providers_replaces_its_confirmed_losses_together(moves):
    world = running(workers(6, "lab", entry("spot", 6)), lab=1, boot_s=BOOT_S)
    for provider in world.providers:
        world._start_lease_check(provider, timedelta(seconds=LEASE_CHECK_S))
    world.at["lab"].slots = 3 if moves else 1
    world.run(LEASE_CHECK_S)

    world.vanish("spot")

    assert world.run_until(lambda: world.cluster.converged, 3600) < BOOT_S + 4 * LEASE_CHECK_S
    assert world.places == ({"lab": 3, "spot": 3} if moves else {"lab": 1, "spot": 5})


@pytest.mark.parametrize(("keys", "boots"), [({}, 5), ({"repair_share": 1}, 1)])
def test_another_providers_listing_confirms_nothing_about_a_provider_that_stays_empty(keys, boots):
    world = running(workers(5, entry("spot", 5), entry("demand", 5), **keys), boot_s=BOOT_S)
    for provider in world.providers:
        world._start_lease_check(provider, timedelta(seconds=LEASE_CHECK_S))
    world.at["spot"].slots = 0

    world.vanish("spot")

    assert world.run_until(lambda: world.cluster.converged, 3600) // BOOT_S == boots
    assert world.places == {"demand": 5}


@pytest.mark.parametrize("after_s", [0, 10, LEASE_CHECK_S, 100])
def test_a_takeover_during_the_repairs_costs_no_second_boot(after_s):
    world = World(group(count=6), lease_check=LEASE_CHECK_S)
    world.run(600)
    world.provider.endpoint_delay = timedelta(seconds=BOOT_S)
    for identity in [*world.live]:
        world.provider.remove(identity)
        world.lose(identity.node)
    world.run(after_s)

    world.take_over()

    assert world.run_until(lambda: world.cluster.converged, 3600) < BOOT_S + 4 * LEASE_CHECK_S
    assert (len(world.live), len(world.provider.world.calls(CallKind.CREATE_LEASE))) == (6, 12)


def test_a_trace_with_confirmed_losses_replays_as_equal(tmp_path):
    world, path = Service(5, retry=NO_JITTER), tmp_path / "life.jsonl"
    writer = trace_world(world, path, NO_JITTER)
    world.converge().take_back()
    world.seconds_until_whole()
    world.close()
    writer.close()

    assert proved(path).state.nodes == world.cluster.state.nodes
    reports = [line.message for line in lines_of(path) if type(line.message) is NodeObserved]
    assert [report.observation for report in reports].count(MachineGone()) == 4


# -- what waits as long as in 0.10.0 ---------------------------------------------------------------

IN_THIRDS = [1, 1, 481, 481, 961, 961]
"""When 0.10.0 gives each of six lost nodes its new attempt, in every such case below."""


def list_only_replacements(world):
    truth, old = world.provider.list_leases, set(world.live)
    world.provider.list_leases = lambda run: [x for x in truth(run) if x.identity not in old]


def find_nothing(world):
    world.provider.find_lease = lambda _identity: None


def list_nothing(world):
    world.provider.list_leases = lambda _run: []


def fail_to_list(world):
    world.provider.script.list().refuse("503", times=None)


def fail_to_find(world):
    def fail(_identity):
        raise ProviderError("503")

    world.provider.find_lease = fail


@pytest.mark.parametrize(
    "faults",
    [
        (),
        (find_nothing,),
        (list_nothing,),
        (list_nothing, find_nothing),
        (fail_to_list, find_nothing),
        (list_only_replacements,),
        (list_only_replacements, fail_to_find),
    ],
    ids=lambda faults: " and ".join(fault.__name__ for fault in faults) or "no fault",
)
def test_a_provider_that_does_not_confirm_false_losses_speeds_up_no_repair(faults):
    world = service()
    for fault in faults:
        fault(world)

    world.take_back(removes=False)

    assert world.seconds_until_each_is_replaced() == IN_THIRDS


def test_a_machine_that_may_not_be_visible_yet_is_not_confirmed_gone():
    world = service(settle_time=3600)
    list_only_replacements(world)
    find_nothing(world)

    world.take_back(removes=False)

    assert world.seconds_until_each_is_replaced() == IN_THIRDS


def test_a_repair_share_other_than_the_default_applies_to_confirmed_losses():
    world = service(repair_share=0.5)

    world.take_back()

    assert world.seconds_until_each_is_replaced() == [1, 1, 1, 481, 481, 481]


# -- a listing that is partly wrong ----------------------------------------------------------------


def test_real_losses_are_confirmed_beside_machines_that_a_lookup_finds():
    world = service()
    list_only_replacements(world)
    for name in "w-4", "w-5":
        world.provider.remove(world.identity(name))

    world.take_back(removes=False)
    world.run(BOOT_S / 2)

    assert world.replaced == {"w-0", "w-1", "w-4", "w-5"}


def test_a_machine_that_a_lookup_finds_is_looked_up_after_every_fourth_listing():
    world = service()
    list_only_replacements(world)

    world.take_back(removes=False)
    world.run(8 * LEASE_CHECK_S)

    assert lookups(world) == 4 * 2


def test_a_failed_lookup_ends_its_round_and_the_losses_are_confirmed_later():
    world, asked = service(), []

    def throttle(identity):
        asked.append(identity.node)
        raise ProviderError("429")

    world.provider.find_lease = throttle
    world.take_back()
    world.run(3 * LEASE_CHECK_S)
    assert (asked, len(world.replaced)) == (["w-2", "w-3", "w-4"], 2)

    del world.provider.find_lease
    world.run(5 * LEASE_CHECK_S)
    assert len(world.replaced) == 6

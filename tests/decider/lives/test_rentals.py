"""Rented machines that are lost during their setup, or that stop and do not start again."""

import pytest

from cluster_reconciler.executors.provider import MachineOff
from cluster_reconciler.messages import EndCause, LifeEnd, NodeLost, NodeObserved
from cluster_reconciler.messages.money import KEEPS_DISK, RENTALS_MAX, Budget
from tests.kits.decider.broken.budget import Rented
from tests.kits.decider.lives_kit import World, job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def lose(world, node):
    world.cluster.tell(NodeObserved(node, world.node(node).attempt, NodeLost("it has stopped")))


def report_loss(world, node):
    assert world.provider.lives.end(world.identity(node), EndCause.LOST, "it was outbid", None)


@pytest.mark.parametrize("how", [lose, report_loss])
@pytest.mark.parametrize("retries", [0, 2])
@pytest.mark.parametrize("node", ["g-0", "g.pool-0"])
def test_only_the_first_two_setups_in_a_row_that_are_lost_cost_no_try(node, retries, how):
    world = Rented(job(retries=retries, setup="prepare", reuse="pool" in node))

    tries = []
    for _ in range(3 + retries):
        how(world, node)
        world.run(120)
        tries.append(world.node(node).life.tries)

    assert (tries, world.live) == ([0, 0, *range(1, retries + 2)], frozenset())


def test_lost_setups_never_reach_the_count_that_announces_a_pause_in_renting():
    world = Rented(job(retries=5, setup="prepare"))

    for _ in range(4):
        lose(world, "g-0")
        world.run(120)

    assert world.node("g-0").failed_rentals < RENTALS_MAX


def test_only_the_first_two_uploads_in_a_row_that_are_lost_cost_no_try():
    world = Rented(job(retries=1), auto_join=False)

    def never_sent(*_):
        return LifeEnd(world.node("g-0").life.number, EndCause.START, is_unfit=True, is_last=True)

    world.provider.script.stop("g-0").play(never_sent, None)
    tries = []
    for _ in range(4):
        lose(world, "g-0")
        world.run(30)
        tries.append(world.node("g-0").life.tries)

    assert (tries, world.live) == ([0, 0, 1, 2], frozenset())


def test_a_setup_that_fails_by_itself_costs_a_try():
    world = Rented(job(retries=0, setup="prepare"))

    assert world.provider.exit(world.identity("g-0"), 1)
    world.run(120)

    assert world.states == {"g-0": "failed"}


def end_setups(world):
    for life in [*world.provider.lives.running]:
        if "pool" in life.identity.node:
            world.provider.exit(life.identity, 0)
    world.run(1)


def switch_off(world, node):
    """Stop the machine after the job's success.  Return a function that lets it start again."""
    faults = [MachineOff("it is off")]

    def stop(*_):
        if faults:
            raise faults[0]
        return LifeEnd(world.node(node).life.number, EndCause.EXIT, exit_code=0)

    world.node(node).record.lease.provider_metadata[KEEPS_DISK] = "0.01"
    world.provider.script.stop(node).play(stop, None)
    lose(world, node)
    return faults.clear


def tasks(world, state):
    return [name for name, found in world.states.items() if found == state and "pool" not in name]


@pytest.mark.parametrize("reuse", [False, True])
def test_queued_tasks_take_the_slots_of_stopped_machines_whose_results_are_kept(reuse):
    world = Rented(job(count=6, parallel=2, retries=0, reuse=reuse))
    end_setups(world)

    for stopped, running in (["g-0", "g-1"], ["g-2", "g-3"]), (["g-2"], ["g-3", "g-4"]):
        rented = len(world.provider.ledger)
        starts = [switch_off(world, node) for node in stopped]
        world.run(100)
        assert len(world.provider.ledger) == rented

        world.run(40)
        end_setups(world)
        assert tasks(world, "running") == running

        for start in starts:
            start()
        world.run(30)
        assert tasks(world, "running") == running

    assert (tasks(world, "succeeded"), len(world.provider.ledger)) == (["g-0", "g-1", "g-2"], 5)


def test_a_stopped_machine_keeps_its_share_of_the_hourly_budget():
    world = Rented(job(count=4, parallel=2), budget=Budget(per_hour=3), price=1.0)

    for node in "g-0", "g-1":
        switch_off(world, node)
    world.run(140)

    assert (tasks(world, "running"), len(world.provider.ledger)) == (["g-2"], 3)


@pytest.mark.parametrize(("is_unbegun", "named"), [(False, "`setup` "), (True, "")])
def test_a_setup_that_its_machine_cuts_short_is_named_only_if_it_has_begun(is_unbegun, named):
    world = World(job(retries=0, setup="x"))
    end = LifeEnd(1, EndCause.TIME_LIMIT, "was stopped", is_last=True, is_unbegun=is_unbegun)
    world.provider.script.stop("g-0").play(lambda *_: end)

    lose(world, "g-0")
    world.run(1)

    assert world.node("g-0").life.end.reason == f"{named}was stopped"

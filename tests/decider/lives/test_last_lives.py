"""Lives after which the machine is used up, as at a wall time."""

import pytest

from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.decider import observe
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import CommandEnded, EndCause, LifeEnd, NodeLost, NodeObserved
from tests.kits.decider.broken.budget import MINUTE, Rented
from tests.kits.decider.lives_kit import World, gang, job, service


def stop_finds(world, node, cause):
    """The machine's record gives this end when the command is stopped."""
    life = [one for one in world.provider.lives.started if one.identity.node == node][-1]
    life.end = LifeEnd(life.number, cause, "its time is up", is_last=True)
    life.ended_at = life.began_at


def attempts(world):
    return [node.attempt for node in world.status().nodes]


def expire(world, node, cause, *, reported=EndCause.STOPPED, code=None):
    assert world.provider.lives.end(world.identity(node), reported, "it has ended", code)
    stop_finds(world, node, cause)


@pytest.mark.parametrize("make", [job, service])
def test_a_node_stopped_cleanly_at_its_machines_time_limit_resumes_without_using_up_a_retry(make):
    world = World(make(retries=0, outputs=("model",)))

    for _ in range(3):
        expire(world, "g-0", EndCause.STOPPED)
        world.run(600)

    assert (attempts(world), world.states) == ([4], {"g-0": "running"})
    assert world.running["g-0"].life.resumes.startswith("/results")


def test_a_job_that_keeps_hitting_its_wall_time_without_progress_uses_up_its_retries_and_fails():
    world = World(job(retries=1))

    for _ in range(2):
        expire(world, "g-0", EndCause.TIME_LIMIT)
        world.run(600)

    assert (world.states, [attempt for attempt, _ in world.commands()]) == (
        {"g-0": "failed"},
        [1, 2],
    )


def test_a_gang_scheduled_job_stopped_at_its_machines_time_limit_uses_no_retry_even_if_a_node_crashes():
    world = World(gang(count=2, retries=0))

    expire(world, "g-0", EndCause.STOPPED)
    expire(world, "g-1", EndCause.STOPPED, reported=EndCause.EXIT, code=1)
    world.run(600)

    assert (attempts(world), {*world.states.values()}) == ([3, 4], {"running"})


def test_a_job_that_shut_itself_down_during_a_reconciler_outage_reruns_without_using_up_a_retry():
    world = World(job(retries=0))

    stop_finds(world, "g-0", EndCause.ORPHANED)
    world.cluster.tell(NodeObserved("g-0", 1, NodeLost("its machine has stopped")))
    world.run(600)

    assert (attempts(world), world.states) == ([2], {"g-0": "running"})


def take_back(world, ran=None):
    """The keeper's own report after a notice.  `ran`: None if the command has not begun."""
    life = world.provider.lives.running[-1]
    life.end = LifeEnd(life.number, EndCause.STOPPED, "taken back", ran=ran, is_last=True)
    life.ended_at = life.began_at
    world.provider.lives.report_end_again(life.identity)
    world.run(MINUTE)


def test_a_job_fails_after_three_machines_are_preempted_during_setup():
    world = Rented(job(restart="never", setup="prepare"))

    for _ in range(3):
        take_back(world, ran=MINUTE)

    assert (len(world.provider.ledger), world.live) == (3, frozenset())
    assert world.status("g-0").verdict.startswith("3 rented machines in a row were unusable")


def test_a_service_waits_an_hour_to_rent_again_after_three_machines_are_preempted_during_setup():
    world = Rented(service(setup="prepare"))

    for _ in range(3):
        take_back(world)

    assert (len(world.provider.ledger), world.live) == (3, frozenset())
    assert (
        "unusable: `setup` taken back; the next machine is rented in an hour"
        in world.told("blocked")[0]
    )


def test_a_successful_setup_resets_the_count_of_machines_preempted_during_setup():
    world = Rented(job(restart="never", setup="prepare"))
    take_back(world)
    take_back(world)

    world.exit("g-0")
    take_back(world, ran=MINUTE)
    take_back(world)

    assert (len(world.provider.ledger), world.node("g-0").failed_rentals) == (5, 1)


UNFIT_LOSS = NodeLost("no Python", is_unfit=True)


def starting_gang():
    return World(
        gang(count=2, retries=0), providers=lambda now: [MemoryProvider(now=now, auto_join=False)]
    )


def unfit_end(node):
    end = LifeEnd(node.life.number, EndCause.START, "no Python", is_unfit=True, is_last=True)
    return CommandEnded(node.active_bootstrap, end)


@pytest.mark.parametrize("reporters", [(0, 0, 0), (0, 1, 0), (0, 1, 1), (0, 0, 1)])
def test_a_gang_fails_after_three_unfit_hosts_whichever_member_reports_each(reporters):
    world = starting_gang()

    for index in reporters:
        first, other = world.node(f"g-{index}"), world.node(f"g-{1 - index}")
        assert len(world.live) == 2
        world.cluster.tell(NodeObserved(f"g-{index}", first.attempt, unfit_end(first)))
        world.settle()
        world.cluster.tell(NodeObserved(f"g-{1 - index}", other.attempt, UNFIT_LOSS))
        world.run(10)

    assert (world.states, world.live) == ({"g-0": "failed", "g-1": "failed"}, frozenset())


def test_a_stopped_member_fails_its_gang_at_its_own_third_unfit_machine():
    world = starting_gang()

    for _ in range(3):
        first, other = world.node("g-0"), world.node("g-1")
        end = LifeEnd(first.life.number, EndCause.STOPPED, is_last=True)
        world.cluster.observe("g-0", first.attempt, CommandEnded(first.active_bootstrap, end))
        world.settle()
        world.cluster.observe("g-1", other.attempt, UNFIT_LOSS)
        world.run(10)

    assert (world.states, world.live) == ({"g-0": "failed", "g-1": "failed"}, frozenset())


def test_an_unfit_machine_counts_once_if_both_its_commands_end_and_its_loss_are_reported():
    node = starting_gang().node("g-0")

    for news in unfit_end(node), UNFIT_LOSS:
        node = observe(node, news, node.started_at, NO_JITTER)

    assert (node.failed_rentals, node.record.failed_reason) == (1, "no Python")

"""Lives after which the machine is used up, as at a wall time."""

import pytest

from cluster_reconciler.messages import EndCause, LifeEnd, NodeLost, NodeObserved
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
    world.provider.lives.repeat_end(life.identity)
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
    assert "unusable: `setup` taken back; the next is rented in an hour" in world.told("blocked")[0]


def test_a_successful_setup_resets_the_count_of_machines_preempted_during_setup():
    world = Rented(job(restart="never", setup="prepare"))
    take_back(world)
    take_back(world)

    world.exit("g-0")
    take_back(world, ran=MINUTE)
    take_back(world)

    assert (len(world.provider.ledger), world.node("g-0").failed_rentals) == (5, 1)

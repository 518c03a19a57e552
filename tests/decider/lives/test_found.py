"""Scenarios of lives that the simulation and the search have found."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import EndCause
from tests.kits.decider.lives_kit import World, gang, job

pytestmark = pytest.mark.usefixtures("quiet_log")


def test_a_job_whose_start_call_times_out_after_its_setup_still_runs_its_command_exactly_once():
    # Given a job whose command's first start never reaches the machine
    world = World(job(setup="install"))
    world.provider.script.start("g-0").fail(TimeoutError("no answer"))

    # When its setup succeeds, and the search for that start finds the setup's session
    world.exit("g-0")
    world.run(10)

    # Then the command runs, and the setup's exit code is not its result
    assert world.commands() == [(1, "install"), (1, "run")]
    assert world.states == {"g-0": "running"}


def test_removing_a_node_fetches_its_outputs_even_if_the_reconciler_did_not_know_that_its_job_had_run():
    # Given a machine that has run a later life than the setup that the state knows
    world = World(job(setup="install", outputs=("model.pt",)))
    identity, lives = world.identity("g-0"), world.provider.lives
    [setup] = lives.running
    lives.start(replace(setup.session, life=replace(setup.session.life, number=2)), setup.context)
    lives.end(identity, EndCause.OUTDATED, "it has another command")

    # When the node is removed
    world.change(job(count=0))

    # Then its outputs are fetched first
    assert (list(lives.fetched), world.live) == ([identity], frozenset())


def test_a_gang_scheduled_job_is_not_rerun_if_a_node_believed_lost_turns_out_to_have_succeeded():
    # Given a gang in which one member has succeeded, and the other has too, unreported
    world = World(gang(count=2, restart_on="new-machine"))
    world.exit("g-1")
    world.provider.lives._record_end(world.identity("g-0"), EndCause.EXIT, "exited with code 0", 0)
    world.provider.script.stop("g-0").refuse(times=2)

    # When the second one is believed lost, and its stop takes some tries
    world.lose("g-0")
    world.run(30)

    # Then nothing runs again
    assert world.states == {"g-0": "succeeded", "g-1": "succeeded"}
    assert len(world.provider.lives.started) == 2

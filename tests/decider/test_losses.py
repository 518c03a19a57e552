"""What a lost machine costs a job."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider.losses import EXCUSES_MAX
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    NEXT_GENERATION,
    CommandEnded,
    Disposition,
    EndCause,
    Fetching,
    LeaseAbsent,
    LifeEnd,
    NodeLost,
    NodeObserved,
    NotFetched,
    Saved,
)
from cluster_reconciler.messages.money import KEEPS_DISK
from tests.kits.decider.broken.budget import Rented
from tests.kits.decider.lives_kit import World, gang, job, refuses, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

GONE = NotFetched("pod p has stopped: it was evicted", is_machine_gone=True)


def lose(world, node="g-0"):
    world.cluster.tell(NodeObserved(node, world.node(node).attempt, NodeLost("it has stopped")))
    world.run(90)


def end_pool_setups(world):
    world.exit(*(name for name in world.running if "pool" in name))
    world.run(1)


def uploading(*groups, is_rented=False):
    """Return a world whose commands never become ready, and are provably unsent when stopped."""
    world = Rented(*groups, auto_join=False) if is_rented else World(*groups)
    if not is_rented:
        world.provider.auto_join = False
        world.order("restart", *world.states)

    def unsent(call, stop):
        stop()
        return LifeEnd(world.node(call.identity.node).life.number, EndCause.LOST, is_unsent=True)

    end_pool_setups(world)
    world.provider.script.stop("g-0").play(unsent, None)
    return world


def tries_after_losses(world, count):
    tries = []
    for _ in range(count):
        lose(world)
        end_pool_setups(world)
        tries.append(world.node("g-0").life.tries)
    return tries


# -- before the command ---------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [{}, {"setup": "prepare"}, {"reuse": True}], ids=str)
@pytest.mark.parametrize(("is_rented", "ration"), [(False, EXCUSES_MAX), (True, 2)])
def test_machines_lost_before_any_start_use_no_try_within_the_ration(is_rented, ration, keys):
    world = uploading(job(retries=1, **keys), is_rented=is_rented)

    tries = tries_after_losses(world, ration + 2)

    assert tries == [0] * ration + [1, 2]
    assert f"more than {ration} machines in a row were lost" in world.status().failure


def test_excused_rentals_do_not_count_as_unusable():
    world = uploading(job(retries=0), is_rented=True)
    lose(world)
    world.provider.script.lookup().play(refused_login, 2)

    lose(world)

    assert (len(world.provider.ledger), world.node("g-0").life.runs) == (5, True)


def test_an_excused_job_without_retries_succeeds_and_waits_for_no_outputs_of_the_lost_machine():
    world = uploading(job(restart="never", outputs=("model",), checkpoints=("model",)))
    world.provider.script.fetch("g-0").refuse("no answer", times=None)

    lose(world)
    world.provider.script.clear()
    world.exit("g-0")
    world.run(1)

    assert (world.states, world.node("g-0").life.preemptions) == ({"g-0": "succeeded"}, 0)
    assert "g-0 its command had not begun, so no try is used" in world.told("progress")


def test_a_loss_without_the_proof_uses_a_try():
    world = uploading(job(retries=0))
    world.provider.script.clear()

    lose(world)

    assert world.states == {"g-0": "failed"}


def test_a_member_of_a_gang_is_never_excused():
    world = uploading(gang(count=2, retries=0))

    lose(world)

    assert world.states == {"g-0": "failed", "g-1": "failed"}


def test_an_edit_during_the_upload_keeps_the_machine():
    world = uploading(job())
    attempt = world.node("g-0").attempt

    world.change(job(command="other"))

    assert world.commands()[-1] == (attempt, "other")


def test_a_command_that_begins_renews_the_ration():
    world = uploading(job(retries=1))
    tries_after_losses(world, EXCUSES_MAX)

    world.exit("g-0", code=1)
    world.run(90)

    assert tries_after_losses(world, EXCUSES_MAX) == [1] * EXCUSES_MAX


def test_the_used_excuses_are_stored():
    world = uploading(job())

    tries_after_losses(world, 2)

    assert [entry.life.excused_losses for entry in world.stored().attempts] == [2]


# -- spot machines --------------------------------------------------------------------------------


def on_spot(group, spot="true"):
    return replace(group, shape=replace(group.shape, options={"spot": spot}))


def stopped(*_):
    error = ProviderError("it was outbid", Disposition.ATTEMPT_ENDING)
    error.error = replace(error.error, machine_has_ended=True)
    raise error


def vanished(*_):
    return LeaseAbsent()


def refused_login(*_):
    raise ProviderError("it refuses the login", Disposition.ATTEMPT_ENDING)


def booting(group, fault, times=None):
    def given(script):
        script.lookup().play(fault, times)

    return Rented(group, given=given)


@pytest.mark.parametrize(
    ("group", "fault", "machines"),
    [
        (on_spot(job()), stopped, 6),
        (on_spot(job()), vanished, 6),
        (on_spot(job(retries=1)), stopped, 4),
        (on_spot(job(retries=0)), stopped, 3),
        (on_spot(job(restart="never")), stopped, 3),
        (on_spot(job()), refused_login, 3),
        (on_spot(job(), "false"), stopped, 3),
        (on_spot(service()), stopped, 3),
    ],
)
def test_how_many_machines_a_node_rents_if_all_fail_while_they_boot(group, fault, machines):
    world = booting(group, fault)

    world.run(1800)

    assert (len(world.provider.ledger), world.live) == (machines, frozenset())


def test_a_job_runs_after_three_spot_machines_were_taken_with_a_growing_backoff():
    world = booting(on_spot(job(retries=10)), stopped, times=3)

    world.run(600)

    rented = [began for _, began, _ in world.provider.ledger.values()]
    assert rented[1] - rented[0] < rented[2] - rented[1] < rented[3] - rented[2]
    life = world.node("g-0").life
    assert ([*world.running], life.tries, life.taken_spot_machines) == (["g-0"], 0, 0)


def test_a_spot_machine_that_is_only_not_listed_yet_uses_no_excuse():
    world = booting(on_spot(job()), lambda *_: LeaseAbsent(conclusive=False))

    world.run(30)

    assert (len(world.provider.ledger), world.node("g-0").life.taken_spot_machines) == (1, 0)


def test_the_count_of_taken_spot_machines_is_stored():
    world = booting(on_spot(job()), stopped)

    world.run_until(lambda: len(world.provider.ledger) == 3, 600)

    [entry] = *world.stored().attempts, *world.stored().resting
    assert entry.life.taken_spot_machines == world.node("g-0").life.taken_spot_machines >= 2


def test_a_preemption_notice_before_the_command_is_excused_like_a_taken_spot_machine():
    world = Rented(on_spot(job(retries=1)), auto_join=False)

    for _ in range(3):
        node = world.node("g-0")
        end = LifeEnd(node.life.number, EndCause.STOPPED, "it got a notice", is_last=True)
        world.cluster.observe("g-0", node.attempt, CommandEnded(node.active_bootstrap, end))
        world.run(60)

    assert (len(world.provider.ledger), world.node("g-0").life.runs) == (4, True)


# -- free machines that keep ending ---------------------------------------------------------------


def test_a_job_whose_free_machines_keep_ending_warns_with_the_latest_cause_and_still_heals():
    world = World()
    world.provider.script.lookup().end_attempt("the host has rejected its pod", times=20)
    world.provider.script.lookup().end_attempt("its pod has crashed", times=100)
    world.change(job(retries=0))

    world.run(3600)
    [warning] = world.status().warnings
    world.provider.script.clear()
    world.run(120)

    assert "g keeps losing machines on g-0: its pod has crashed" in warning
    assert ([*world.running], world.status().warnings) == (["g-0"], ())


def test_a_download_that_keeps_failing_gives_no_warning_about_lost_machines():
    world = World(job(outputs=("model",)))
    world.provider.script.fetch().refuse("no answer", times=None)

    lose(world)

    assert world.node("g-0").retry.consecutive_failures > 4 and world.status().warnings == ()


def test_a_job_that_fails_by_itself_gets_no_warning_about_its_machines():
    world = World(job(retries=9, restart_on="new-machine"))

    for _ in range(4):
        world.run(90)
        world.exit("g-0", code=1)

    assert world.status().warnings == ()


# -- after the command ----------------------------------------------------------------------------


def succeed_and_lose_outputs(world, answer=GONE):
    end_pool_setups(world)
    world.provider.script.fetch().answer(answer)
    world.exit("g-0")
    world.run(90)
    end_pool_setups(world)


@pytest.mark.parametrize("reuse", [False, True])
def test_a_job_whose_machine_is_taken_before_the_download_runs_again_before_later_steps(reuse):
    first = job(retries=1, outputs=("model",), reuse=reuse)
    world = World(first, job("next", after=("g",)))

    succeed_and_lose_outputs(world)

    assert ([*world.running], world.node("g-0").life.tries) == (["g-0"], 1)
    assert "it was evicted" in world.told("failed")[0]
    world.exit("g-0")
    world.run(1)
    assert (world.states["g-0"], [*world.running]) == ("succeeded", ["next-0"])


def test_a_job_that_is_cancelled_during_its_download_does_not_run_again():
    world = World(job(outputs=("model",)))
    world.provider.script.fetch().refuse("no answer")
    world.provider.script.fetch().answer(GONE)
    world.exit("g-0")

    world.order("cancel", "g-0")
    world.run(90)

    assert (world.states, len(world.commands())) == ({"g-0": "failed"}, 1)


def test_a_copied_checkpoint_does_not_make_a_lost_download_free():
    world = World(job(retries=1, outputs=("model",), checkpoints=("model",)))
    node = world.node("g-0")
    world.cluster.observe("g-0", node.attempt, Saved(node.life.number, "/copies/1"))

    succeed_and_lose_outputs(world)

    assert (world.node("g-0").life.tries, world.running["g-0"].life.resumes) == (1, "/copies/1")


def test_outputs_that_are_lost_every_time_fail_the_job_after_its_tries():
    world = World(job(retries=2, outputs=("model",)))

    for _ in range(3):
        succeed_and_lose_outputs(world)

    assert (world.states, len(world.commands())) == ({"g-0": "failed"}, 3)
    assert "it was evicted" in world.status().failure


@pytest.mark.parametrize(
    ("group", "answer"),
    [
        (job(retries=0, outputs=("model",)), GONE),
        (job(retries=0, outputs=("model",), checkpoints=("model",)), GONE),
        (job(restart="never", outputs=("model",)), GONE),
        (gang(count=1, outputs=("model",)), GONE),
        (job(outputs=("model",)), NotFetched("its self-destruct timer has run out")),
    ],
    ids=["no retries", "checkpoints", "never", "gang", "not taken"],
)
def test_lost_outputs_that_add_no_run(group, answer):
    world = World(group)

    succeed_and_lose_outputs(world, answer)

    assert (world.states, len(world.commands())) == ({"g-0": "failed"}, 1)


@pytest.mark.parametrize(("code", "error"), [(0, None), (1, "exited with code 1")])
def test_a_download_that_advances_again_no_longer_shows_its_error(code, error):
    world = World(job(retries=0, outputs=("model",)))
    world.provider.script.fetch().refuse("the network is away")
    world.provider.script.fetch().answer(Fetching(5, 10), times=None)

    world.exit("g-0", code=code)
    assert "the network is away" in world.status("g-0").last_error
    world.run(5)

    shown = world.status("g-0").last_error
    assert shown is None if error is None else error in shown


def test_outputs_that_are_lost_after_the_job_was_removed_are_still_reported_as_lost():
    world = World(job(outputs=("model",)))
    world.provider.script.fetch().refuse("no answer", times=1)
    world.provider.script.fetch().answer(GONE)
    world.exit("g-0")

    world.change()
    world.run(90)

    assert (len(world.commands()), world.told("failed")) == (1, [])
    assert any("it was evicted" in warning for warning in world.told("warning"))


def test_a_later_reconciler_tells_the_machine_that_the_command_had_begun():
    world = World(job())
    assert not world.running["g-0"].life.has_lived

    world.take_over()

    assert world.node("g-0").life.needs_earlier_folder


def cancelled_on_a_silent_machine():
    world = Rented(job(outputs=("a",), fetch_timeout=3600))
    world.provider.script.stop("g-0").play(refuses("no answer"), None)
    world.provider.script.fetch("g-0").play(refuses("no answer"), None)
    world.order("cancel", "g-0")
    return world


@pytest.mark.parametrize("seconds", [5, 300], ids=["stopping", "fetching"])
def test_the_status_of_a_cancelled_job_says_until_when_its_silent_machine_is_kept(seconds):
    world = cancelled_on_a_silent_machine()
    world.run(seconds)

    status = world.status("g-0")

    assert "lower fetch_timeout" in status.waits_for
    world.run((status.until - world.now).total_seconds() - 1)
    assert world.live
    world.run(90)
    assert not world.live


def test_a_lower_fetch_timeout_ends_the_wait_for_the_machine_of_a_cancelled_job():
    world = cancelled_on_a_silent_machine()
    world.run(300)

    edited = replace(world.cluster.desired, generation=NEXT_GENERATION)
    groups = (job(outputs=("a",), fetch_timeout=1),)
    world.cluster.update_desired(replace(edited, groups=groups))
    world.run(90)

    assert not world.live and world.states == {"g-0": "cancelled"}


def test_the_status_of_a_cancelled_job_says_that_its_silent_machine_keeps_its_disk():
    def keep_disk(identity):
        (lease,) = world.provider.world.leases
        lease.facts.provider_metadata[KEEPS_DISK] = "0.01"

    world = Rented()
    world.provider.rented = keep_disk
    world.change(job(outputs=("a",)), budget=None)
    world.provider.script.stop("g-0").play(refuses("no answer"), None)

    world.order("cancel", "g-0")
    world.run(300)

    status = world.status("g-0")
    assert status.until is None and world.live
    assert "keeps its disk" in status.waits_for and "--abandon-outputs" in status.waits_for

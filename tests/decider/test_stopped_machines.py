"""A stop finds the machine switched off, with the end of the life on its disk."""

import pytest

from cluster_reconciler.executors.provider import MachineOff, ProviderError
from cluster_reconciler.messages import (
    Drain,
    EndCause,
    Fetching,
    LifeEnd,
    NodeLost,
    NodeObserved,
    OutputsAbandoned,
    Saved,
)
from cluster_reconciler.messages.money import KEEPS_DISK
from tests.kits.decider.lives_kit import World, gang, job, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

MODEL = ("model",)


class Machine:
    """That of g-0.  Nobody has heard that its command has exited with `code`."""

    def __init__(self, world, code=0):
        self.world, self.fault, self.stops = world, MachineOff("it is off"), 0
        cause = EndCause.LOST if code is None else EndCause.EXIT
        self._end = LifeEnd(1, cause, exit_code=code)
        world.provider.script.stop("g-0").play(self._stop, None)

    def _stop(self, *_):
        self.stops += 1
        if self.fault is not None:
            raise self.fault
        return self._end

    def is_lost(self):
        self.world.cluster.tell(NodeObserved("g-0", 1, NodeLost("its machine has stopped")))
        self.world.settle()

    def starts_after(self, seconds):
        self.world.run(seconds)
        self.fault = None
        self.world.run(60)


@pytest.mark.parametrize("restart", ["never", "on-failure"])
@pytest.mark.parametrize("outputs", [(), MODEL])
def test_a_jobs_success_is_recovered_when_its_powered_off_machine_boots_again(restart, outputs):
    world = World(job(restart=restart, outputs=outputs))
    machine = Machine(world)

    machine.is_lost()
    machine.starts_after(200)

    assert (world.states, world.commands()) == ({"g-0": "succeeded"}, [(1, "run")])
    assert not world.live


@pytest.mark.parametrize("code", [1, None])
def test_a_job_fails_if_its_powered_off_machine_shows_no_successful_exit_after_booting_again(code):
    world = World(job(restart="never", outputs=MODEL))
    machine = Machine(world, code)

    machine.is_lost()
    machine.starts_after(5)

    assert world.states == {"g-0": "failed"}


def test_a_gang_scheduled_job_succeeds_without_a_rerun_once_a_powered_off_machine_boots_to_report_success():
    world = World(gang(count=2))
    machine = Machine(world)
    world.exit("g-1")

    machine.is_lost()
    machine.starts_after(5)

    assert {*world.states.values()} == {"succeeded"}
    assert world.commands("g-1") == [(2, "run")]


def test_a_job_that_succeeded_on_a_temporarily_unreachable_machine_is_not_run_again():
    world = World(job(outputs=MODEL))
    machine = Machine(world)
    machine.fault = ProviderError("it does not answer")
    machine.is_lost()

    machine.fault = MachineOff("it is off")
    machine.starts_after(200)

    assert (world.states, world.commands()) == ({"g-0": "succeeded"}, [(1, "run")])


@pytest.mark.parametrize(("outputs", "seconds"), [(MODEL, 400), ((), 300)])
def test_a_job_fails_and_its_powered_off_machine_is_destroyed_if_the_machine_never_boots_again(
    outputs, seconds
):
    world = World(job(restart="never", outputs=outputs, fetch_timeout=400))
    world.provider.script.fetch("g-0").play(lambda *_: Fetching(), None)

    Machine(world).is_lost()
    world.run(seconds - 1)
    assert world.live
    world.run(10)

    assert (world.states, bool(world.live)) == ({"g-0": "failed"}, False)


@pytest.mark.parametrize(("keeps_disk", "outputs"), [(False, MODEL), (True, MODEL), (True, ())])
def test_shutdown_destroys_a_powered_off_machine_once_the_user_chooses_not_to_fetch_its_outputs(
    keeps_disk, outputs
):
    world = (keeping if keeps_disk else World)(job(outputs=outputs))
    Machine(world)
    world.cluster.tell(Drain())
    world.run(5)
    if outputs:
        assert world.live

    world.cluster.tell(NodeObserved("g-0", 1, OutputsAbandoned()))
    world.run(1)

    assert not world.live


@pytest.mark.parametrize("group", [job(), service(outputs=MODEL)])
def test_a_drain_does_not_wait_for_a_powered_off_machine_whose_result_is_not_needed(group):
    world = World(group)
    machine = Machine(world)

    world.cluster.tell(Drain())
    world.run(1)

    assert (machine.stops, bool(world.live)) == (1, False)


def test_a_powered_off_machine_does_not_delay_finishing_a_job_whose_exit_code_is_already_known():
    world = World(job())
    machine = Machine(world)

    world.exit("g-0")

    assert (machine.stops, world.states) == (1, {"g-0": "succeeded"})


# -- machines that keep their disks ---------------------------------------------------------------


def keeping(*groups):
    world = World(*groups)
    world.node("g-0").record.lease.provider_metadata[KEEPS_DISK] = "0.01"
    return world


@pytest.mark.parametrize("fault", [MachineOff("it is off"), ProviderError("it is silent")])
@pytest.mark.parametrize("outputs", [(), MODEL])
@pytest.mark.parametrize("is_down", [False, True])
def test_a_machine_whose_disk_survives_a_power_off_is_kept_until_its_jobs_result_is_read(
    fault, outputs, is_down
):
    world = keeping(job(outputs=outputs, fetch_timeout=10))
    machine = Machine(world)
    machine.fault = fault

    if is_down:
        world.cluster.tell(Drain())
    else:
        machine.is_lost()
    world.run(100)
    assert world.live
    machine.starts_after(0)

    assert (world.commands(), bool(world.live)) == ([(1, "run")], False)
    assert is_down or world.states == {"g-0": "succeeded"}


def test_fetching_outputs_never_times_out_on_a_machine_whose_disk_survives_a_power_off():
    world = keeping(job(outputs=MODEL, fetch_timeout=5))
    world.provider.script.fetch("g-0").play(lambda *_: Fetching(), None)

    world.exit("g-0")
    world.run(30)

    assert (bool(world.live), world.status("g-0").until) == (True, None)


@pytest.mark.parametrize(("code", "failures"), [(0, 0), (3, 1), (None, 1)])
def test_a_job_on_a_powered_off_machine_is_not_reported_as_failed_until_the_machine_boots_again(
    code, failures
):
    world = keeping(job(restart="never"))
    machine = Machine(world, code)

    machine.is_lost()
    world.run(5)
    assert (world.told("failed"), world.status("g-0").last_failure) == ([], None)
    machine.starts_after(0)

    assert len(world.told("failed")) == failures
    if code:
        assert (world.states, world.node("g-0").life.end.exit_code) == ({"g-0": "failed"}, code)


@pytest.mark.parametrize(("code", "starts"), [(3, 1), (None, 2)])
def test_a_job_with_a_checkpoint_gets_an_extra_retry_after_a_power_off_only_if_it_was_still_running(
    code, starts
):
    world = keeping(job(retries=0, outputs=MODEL, checkpoints=MODEL))
    machine = Machine(world, code)
    world.cluster.observe("g-0", 1, Saved(1, "/copy"))

    machine.is_lost()
    machine.starts_after(5)

    assert len(world.commands()) == starts


@pytest.mark.parametrize(("code", "starts"), [(0, 1), (3, 2)])
def test_when_one_machine_of_a_gang_scheduled_job_powers_off_the_rest_run_on_until_its_exit_code_is_known(
    code, starts
):
    world = keeping(gang(count=2, outputs=MODEL))
    machine = Machine(world, code)

    machine.is_lost()
    world.run(100)
    assert "g-1" in world.running
    machine.starts_after(0)

    assert len(world.commands("g-1")) == starts
    if code == 0:
        world.exit("g-1")
        assert {*world.states.values()} == {"succeeded"}

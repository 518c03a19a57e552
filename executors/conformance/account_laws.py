"""Conformance tests (laws) that need a real cloud account.  Each returns what it observed.

A failure shows the law's docstring.
"""

import shlex
from collections.abc import Callable
from unittest import SkipTest

from cluster_reconciler.executors.conformance.output_laws import (
    EndedJob,
    read_text_if_exists,
    temporary_project_folder,
)
from cluster_reconciler.executors.conformance.paid_trial import PaidTrial
from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import BOOT, SLEEP_COMMAND, Lease, skip_unless
from cluster_reconciler.executors.machines import Machine, SshAddress
from cluster_reconciler.executors.providers.gpus.key import parse_gpu_alternatives
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.messages import Lifecycle, LifeSpec

DEADLINE_S = 5.0
"""The seconds to which a conformance check sets a rented machine's shutdown timer, to test that the
timer works.  This leaves enough time to send the new deadline to the machine.
"""
SHUTDOWN_TIMEOUT_S = 600.0
"""How many seconds a check waits for a rented machine to shut down after its timer expires."""

_GPUS = """
import ctypes as c
try:
    cuda, count, name = c.CDLL("libcuda.so.1"), c.c_int(), c.create_string_buffer(256)
    code = cuda.cuInit(0) or cuda.cuDeviceGetCount(c.byref(count))
    code = code or cuda.cuDeviceGetName(name, 256, 0)
    if code:
        raise OSError(f"CUDA answers error {code}")
    print("gpus", count.value, name.value.decode())
except OSError as error:
    print("gpus", 0, error)
"""
"""A script that counts GPUs through CUDA, because nvidia-smi works even where CUDA is broken."""


def law_a_new_machine_accepts_a_login(trial: PaidTrial) -> str:
    """SSH must work on a new machine.  That needs its boot script, open port and host key."""
    _machines_provider_or_skip(trial)
    trial.wait_for_endpoint(lease := trial.create_and_find())
    machine = _inspect_machine(trial, lease)
    if machine is None or not isinstance(machine.address, SshAddress):
        return ""
    if machine.address.host_key:
        return "the login has checked the host key that the service has reported"
    return "the service reports no host key"


def law_the_command_sees_its_gpus(trial: PaidTrial) -> str:
    """A command must see the rented GPUs, or it may run on the CPU while they are paid for."""
    command = f'"$(command -v python3 || echo python)" -c {shlex.quote(_GPUS)} || echo gpus 0'
    node = trial.start(
        trial.create_reusable_machine(f"{command}; {SLEEP_COMMAND}"), life=LifeSpec(1)
    )
    count, _, detail = trial.wait_for_line(node, "gpus ").partition(" ")
    wanted = _gpus_wanted(trial)
    if not (wanted or int(count)):
        raise SkipTest(
            f"GPU check skipped: the command sees no GPUs ({detail}), and the group does not set "
            "`gpu`"
        )
    require(int(count) >= wanted, f"the command sees {count} of {wanted} GPUs: {detail or node}")
    return f"CUDA finds {count}x {detail}"


def law_the_timer_destroys_its_machine(trial: PaidTrial) -> str:
    """A machine must destroy itself when its timer expires, or it may be billed for ever."""
    has_timer = (
        _machines_provider_or_skip(trial).ends_after(trial.node_spec(trial.identity(), BOOT))
        is not None
    )
    skip_unless(has_timer, "has no Traits.self_destruct")
    trial.wait_for_endpoint(lease := trial.create_and_find())
    seconds = _let_timer_expire(
        trial, lease, _is_gone, "the machine still exists after its deadline"
    )
    return f"the machine was gone {seconds:.0f} s after its deadline"


def law_the_timer_stops_a_machine_that_starts_again(trial: PaidTrial) -> str:
    """A machine stopped by its shutdown timer must start again, with the job's result intact."""
    _machines_provider_or_skip(trial).finish_jobs(True)
    with temporary_project_folder(trial) as home:
        lifecycle = Lifecycle("never", outputs=("result",), outputs_to=str(home))
        boot = trial.boot_spec_or_skip(f"echo {trial.word} > result", lifecycle=lifecycle)
        spec = trial.node_spec(trial.identity(), boot)
        alone = _machines_provider_or_skip(trial).left_alone(spec)
        if alone is None or not alone.keeps_disk:
            raise SkipTest(
                "check skipped: requires an on-demand machine whose provider declares "
                "`Traits.self_stop`"
            )
        lease = trial.create_and_find(boot=boot)
        end = trial.wait_for_life_end(trial.start(lease, life=LifeSpec(1)))
        require(end.is_success, f"the job has not written its result: {end}")

        seconds = _let_timer_expire(
            trial, lease, _is_gone_or_stopped, "the machine still runs after its deadline"
        )
        require(
            not _is_gone(_inspect_machine(trial, lease)), "the machine is gone, with its result"
        )

        trial.use_new_provider(close_old=True)
        _machines_provider_or_skip(trial).finish_jobs(True)
        trial.call("expect", lease.identity, spec, lease.facts.lease_id)
        trial.wait_until_listed(lease)
        (
            job := EndedJob(trial, lease, lifecycle.outputs, home / lease.identity.node)
        ).fetch_or_fail()
        require(
            read_text_if_exists(job.folder / "result") == trial.word, "the result has not arrived"
        )
    return (
        f"the machine stopped {seconds:.0f} s after its deadline, and gave its result after a start"
    )


def _machines_provider_or_skip(trial: PaidTrial) -> MachinesProvider:
    """Return the provider under test, or skip the check unless it is built on `Machines`."""
    if not isinstance(trial.provider, MachinesProvider):
        raise SkipTest(
            "this check applies only to providers that implement the `Machines` interface"
        )
    return trial.provider


def _inspect_machine(trial: PaidTrial, lease: Lease) -> Machine | None:
    """Return the provider's current description of the machine, or None if it is not listed."""
    machine: Machine | None = trial.call("inspect", lease.identity, lease.facts)
    return machine


def _let_timer_expire(
    trial: PaidTrial, lease: Lease, has_ended: Callable[[Machine | None], bool], otherwise: str
) -> float:
    """Let a rented machine's shutdown timer expire, and wait for the machine to shut itself down.

    `has_ended` recognises that from the provider's listing of the machine, which is None if it is
    unlisted.  Return the seconds from expiry to shutdown.  On a timeout, the conformance check
    fails with the message `otherwise`.
    """
    deadline, limit = (
        trial.subject.now() + DEADLINE_S,
        min(trial.subject.time_limit, SHUTDOWN_TIMEOUT_S),
    )

    def has_shut_down() -> bool:
        machine = _inspect_machine(trial, lease)
        # A listing may wrongly omit the machine, so confirm with `find_lease`, which also asks the
        # machine itself.
        is_hidden = machine is None and trial.call("find_lease", lease.identity)
        return has_ended(machine) and not is_hidden

    with trial.meter.expire_timers_after(DEADLINE_S):
        trial.poll_until(has_shut_down, otherwise, DEADLINE_S + limit)
    return max(0.0, trial.subject.now() - deadline)


def _is_gone(machine: Machine | None) -> bool:
    """Return whether the machine has ended.  EC2 still lists an ended instance, at a price of 0."""
    if machine is None or machine.is_over:
        return True
    return machine.price_now == 0 and not (
        machine.alive or machine.can_resume or machine.is_offline
    )


def _is_gone_or_stopped(machine: Machine | None) -> bool:
    return _is_gone(machine) or (machine is not None and machine.can_resume)


def _gpus_wanted(trial: PaidTrial) -> int:
    """Return the smallest number of GPUs that would satisfy the test machine's settings."""
    shape = trial.subject.shape
    wanted = (count for _, count in parse_gpu_alternatives(shape.options.get("gpu", "")))
    return min(wanted, default=int(bool(shape.gpu_name or shape.min_gpu_ram_mb)))

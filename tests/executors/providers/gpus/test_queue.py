"""Who gets which device, and who waits.  Leases are made here, and no command is started."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from cluster_reconciler import Group, ProcessProvider, ProviderError
from cluster_reconciler.executors.providers.gpus import queue as gpu_queue
from cluster_reconciler.executors.providers.gpus import sites, waiting_line
from cluster_reconciler.messages import AttemptIdentity, Room
from tests.kits.clouds.machines_kit import Told
from tests.kits.gpus.queue import Run
from tests.kits.provider_faults import warning_while_broken
from tests.kits.waiting import DEADLINE_S, NEVER_S, until


@pytest.fixture
def run(bench, monkeypatch):
    monkeypatch.setattr(sites, "USABLE_S", 0)
    monkeypatch.setattr(waiting_line, "PAUSE_S", 0.01)
    monkeypatch.setattr(gpu_queue, "CLEANUP_INTERVAL_S", 0.01)
    monkeypatch.setattr(gpu_queue, "SURVEY_S", NEVER_S)

    def made(name, **keys):
        provider = stack.enter_context(closing(ProcessProvider(bench.folder / name, run_name=name)))
        return Run(provider, Group("w", **{"count": 4, "command": "true", **keys}))

    with ExitStack() as stack:
        yield made


@pytest.mark.process
def test_a_node_waits_for_busy_gpus_and_names_the_runs_and_processes_using_them(machine, run):
    machine.set(1, processes=[{"pid": 7, "process_name": "python"}])
    first, second = run("first", gpu="A100:2"), run("second", gpu=2)

    assert first.ask() == "0,2"
    assert second.ask() == (
        "2 free GPUs (GPU 0,2: w-0 of run first; GPU 1: process 7 (python)); "
        "ignore_gpu_use = true shares those of other programs"
    )
    first.group = replace(first.group, count=0)
    first.end()
    until(lambda: second.ask() == "0,2", "it gets them")


@pytest.mark.process
def test_a_service_keeps_its_gpus_across_restarts_until_its_group_is_scaled_to_zero(run):
    first, second = run("first", gpu=2), run("second", gpu=2)
    assert [first.ask(0), first.ask(1)] == ["0,1", "2,3"]

    first.end(0)
    first.end(1)

    assert second.ask().startswith("2 free GPUs")
    assert first.ask(1, attempt=2) == "2,3"
    first.group = replace(first.group, count=0)
    until(lambda: second.ask() == "0,1", "the kept devices are let go")


@pytest.mark.process
def test_kept_gpus_are_released_although_their_cleanup_has_failed_for_a_while(run):
    first, second, told = run("first", gpu=4), run("second", gpu=4), Told()
    first.warn = told.warn
    line = first.provider._gpus._line

    with warning_while_broken(told, line, "drop_expired_waiters", "its GPU reservations"):
        first.provider._gpus._janitor.start()

    assert first.ask() == "0,1,2,3"
    first.end()
    first.group = replace(first.group, count=0)
    until(lambda: second.ask() == "0,1,2,3", "the kept devices are let go")


@pytest.mark.process
def test_two_gang_scheduled_jobs_competing_for_gpus_each_get_either_all_they_need_or_none(run):
    one, two = (run(name, gpu=1, count=3, together=True, restart="never") for name in "ab")

    early = [gang.ask(index) for index in (0, 1) for gang in (one, two)]
    last = one.ask(2), two.ask(2)

    assert all("the other members of its gang" in text for text in early)
    assert [one.ask(0), one.ask(1), last[0]] == ["0", "1", "2"]
    assert two.ask(2).startswith("3 free GPUs for its gang (GPU 0: w-0 of run a; ")
    assert run("single", gpu=1).ask() == "3"


@pytest.mark.process
def test_a_stopped_gang_waiting_for_more_gpus_lends_its_gpus_to_other_runs(run, monkeypatch):
    monkeypatch.setattr(waiting_line, "LEND_S", 0)
    gang = run("gang", gpu=2, count=1, together=True)
    other = run("other", gpu=1, count=2)
    assert [gang.ask(0), other.ask(0)] == ["0,1", "2"]
    gang.group, large = replace(gang.group, count=2), run("large", gpu=2)

    assert "free GPUs" in gang.ask(1)
    assert "w-0 of run gang" in large.ask()
    gang.is_stopped = True
    assert "free GPUs" in gang.ask(1)
    assert large.ask() == "0,1"

    other.group = large.group = replace(other.group, count=0)
    other.end()
    assert gang.ask(1) == "4 free GPUs for its gang (GPU 0,1: w-0 of run large)"
    large.end()
    assert [gang.ask(1), gang.ask(0)] == ["2,3", "0,1"]


@pytest.mark.process
def test_a_node_is_assigned_only_gpus_that_cuda_visible_devices_allows(machine, run, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", f"0,2,{machine.uuids[3][:12]},-1,1")
    machine.set(0, name="NVIDIA L4")

    assert run("alike", gpu=2).ask() == "2,3"
    assert run("limited", gpu=1, env={"CUDA_VISIBLE_DEVICES": "1,2"}).ask().startswith("1 free")
    assert run("rest", gpu=1).ask() == "0"


@pytest.mark.process
@pytest.mark.parametrize(
    ("keys", "fault", "said"),
    [
        ({"gpu": "A10"}, "", 'gpu = "A10" cannot be met (this machine: 4x NVIDIA A100-SXM4-80GB)'),
        ({"gpu": 5}, "", "gpu = 5 cannot be met (this machine: 4x"),
        ({"gpu": 2, "together": True}, "", "gpu = 2 for a gang of 4 cannot be met"),
        ({"gpu": 1, "env": {"CUDA_VISIBLE_DEVICES": ""}}, "", "that is not in CUDA_VISIBLE_DEV"),
        ({"gpu": 1}, "mismatch", "Driver/library version mismatch"),
        ({"gpu": 1}, "absent", "nvidia-smi is not on the PATH"),
        ({"gpu": "MI300X"}, "absent", "gpu is only for NVIDIA's devices"),
    ],
)
def test_an_impossible_gpu_request_fails_immediately_and_is_reported_by_doctor(
    machine, run, monkeypatch, keys, fault, said
):
    made = run("run", **keys)
    machine.set(fault=fault)
    if fault == "absent":
        monkeypatch.setenv("PATH", str(machine.folder))

    with pytest.raises(ProviderError) as refused:
        made.ask()

    assert said in str(refused.value)
    assert refused.value.error.needs_user
    finding = made.provider.diagnose([made.group])[-1]
    assert (finding.level, f"{finding.text}; {finding.advice}") == ("error", str(refused.value))


@pytest.mark.process
def test_a_hanging_nvidia_smi_blocks_no_provider_call_and_is_started_only_once(
    machine, run, monkeypatch
):
    monkeypatch.setattr(gpu_queue, "SURVEY_S", 0)
    monkeypatch.setattr(sites, "USABLE_S", NEVER_S)
    machine.set(fault="hang")
    made = run("run", gpu=1)

    assert all("has not listed its GPUs yet" in made.ask(index) for index in range(4))
    until(machine.calls, "it is asked")
    assert len(machine.calls()) == 1
    machine.set(fault="")
    until(lambda: made.ask() == "0", "it answers")


def test_a_group_that_requests_no_gpu_skips_nvidia_smi_and_writes_no_reservation_file(
    bench, machine, run
):
    assert run("run").ask() == ""
    assert (machine.calls(), [*bench.home.iterdir()]) == ([], [])


DESKTOP = {"pid": 7, "used_memory": 13, "process_name": "/usr/bin/kwin_wayland"}
DEAD = {"pid": 2**22 + 1, "used_memory": "[N/A]", "process_name": "[Not Found]"}
"""WSL2 lists a process in this way.  Linux has no such pid."""


@pytest.mark.process
@pytest.mark.parametrize(
    ("processes", "readings", "is_free"),
    [
        ([DESKTOP], {}, True),
        ([DESKTOP], {"utilization.gpu": 95}, False),
        ([DESKTOP | {"process_name": "python3"}], {}, False),
        ([DESKTOP, {"pid": 8, "used_memory": 300, "process_name": "gmx"}], {}, False),
        ([DEAD], {"utilization.gpu": 7}, True),
        ([DEAD], {"utilization.gpu": "[N/A]"}, True),
        ([DEAD], {"utilization.gpu": 95}, False),
        ([DEAD], {"memory.used": 14400}, False),
        ([DEAD | {"pid": os.getpid()}], {}, False),
        ([DEAD | {"used_memory": 300}], {}, False),
    ],
)
def test_a_job_gets_a_gpu_with_traces_of_other_programs_unless_one_computes(
    machine, run, processes, readings, is_free
):
    machine.set(0, processes=processes, **readings)

    assert run("run", gpu=1).ask() == ("0" if is_free else "1")


@pytest.mark.process
def test_a_jetsons_gpu_goes_to_one_run_at_a_time(machine, run):
    unreported = "memory.total", "memory.used", "display_active", "compute_mode", "utilization.gpu"
    orin = {"uuid": "0a1b2c3d-1111-5222-9333-444455556666", "name": "Orin (nvgpu)"}
    machine.set(devices=[orin | dict.fromkeys(unreported, "[N/A]")])

    assert run("first", gpu="Orin").ask() == "0"
    assert "w-0 of run first" in run("second", gpu=1).ask()


@pytest.mark.process
def test_a_look_shows_whether_enough_gpus_are_free_and_claims_none(machine, run):
    machine.set(1, processes=[{"pid": 7, "process_name": "python"}])
    looking, other = run("looking", gpu=2), run("other", gpu=2)

    assert looking.query_capacity() is Room.FREE
    assert other.ask() == "0,2"

    until(lambda: looking.query_capacity() is Room.FULL, "the other run's GPUs are seen")
    assert looking.waits_for == {}
    assert run("without").query_capacity() is Room.FREE


@pytest.mark.process
def test_a_slow_renewal_of_a_claim_delays_no_other_node_and_leaks_no_gpu(run, monkeypatch):
    # given a node whose claim is being renewed
    first, claim_gpus = run("first", gpu=2), sites.LocalGpuHost.claim_gpus
    assert first.ask(0) == "0,1"
    has_begun, may_end = threading.Event(), threading.Event()

    def claim_slowly(*arguments):
        if not has_begun.is_set():
            has_begun.set()
            may_end.wait(DEADLINE_S)
        return claim_gpus(*arguments)

    monkeypatch.setattr(sites.LocalGpuHost, "claim_gpus", claim_slowly)
    with ThreadPoolExecutor() as pool:
        renewal = pool.submit(first.provider._gpus.confirm_claim, AttemptIdentity(1, "w-0", 1))
        until(has_begun.is_set)

        # when another node starts, and the first one is removed
        assert first.ask(1) == "2,3"
        first.group = replace(first.group, count=0)
        first.end(0)
        assert not renewal.done()
        may_end.set()

        # then
        assert isinstance(renewal.exception(), gpu_queue.GpusLost)
    assert run("second", gpu=2).ask() == "0,1"

"""The status shows what real nodes use: here, over SSH, in Docker and at the fake Vast.ai."""

import json
import shlex
import subprocess
from datetime import timedelta

import pytest

from cluster_reconciler import Cluster, ClusterShape, DockerProvider, Group, ProcessProvider
from cluster_reconciler.actors.runtime.monitors import usage
from cluster_reconciler.executors.node.agent.usage import measure_node_usage
from cluster_reconciler.executors.node.gpus.nvidia_smi import FORMAT, read_gpu_usage
from cluster_reconciler.executors.providers.common import usage as common
from cluster_reconciler.executors.usage import GpuReading
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.gpus.kit import on_hosts
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


SHORT_LIVED = "while :; do sh -c 'i=0; while [ $i -lt 3000 ]; do i=$((i+1)); done'; done"
MIB = 2**20


@pytest.fixture
def quick(monkeypatch):
    for name in ("TICK_S", "WATCHED_S"):
        monkeypatch.setattr(usage, name, 0.3)
    monkeypatch.setattr(usage, "WATCHED_SHARE", 1.0)
    monkeypatch.setattr(usage, "IDLE_AFTER", timedelta(seconds=1))


def provider_of(bench, kind):
    if kind == "docker":
        image = bench.image_with_nvidia_smi
        return DockerProvider(host=bench.engine.host, image=image, network="host")
    return on_hosts(bench, slots=4) if kind == "ssh" else ProcessProvider()


def start(provider, **groups):
    keys = {"provider": provider.kind, "shape": {"options": {"join_after": "0.05s"}}}
    shape = ClusterShape(1, groups=[Group(name, **keys, **own) for name, own in groups.items()])
    return Cluster.start(shape, providers=[provider])


def seen(cluster, node, holds):
    def matching_status():
        [found] = [one for one in cluster.status().nodes if one.node == node]
        return found.usage and holds(found) and found

    return until(matching_status)


@pytest.mark.server
@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("kind", ["process", "ssh", "docker"])
def test_resource_usage_tells_a_busy_node_from_a_node_with_idle_gpus(bench, machine, kind):
    for index in range(4):
        machine.set(index, **{"utilization.gpu": 3 if index < 2 else 90, "memory.used": 100})
    busy, idle = {"command": SHORT_LIVED}, {"command": "sleep 1000", "gpu": 2}

    with start(provider_of(bench, kind), busy=busy, idle=idle) as cluster:
        holder = seen(cluster, "idle-0", lambda one: one.is_idle and one.usage.cpu < 0.05)
        worker = seen(cluster, "busy-0", lambda one: (one.usage.cpu or 0) > 0.1)

    assert (holder.usage.gpu, holder.usage.gpu_memory) == (3.0, 200 * MIB)
    assert 0 < holder.usage.memory < 100 * MIB
    assert (worker.usage.gpu, worker.usage.idle_for, worker.is_idle) == (None, None, False)


@pytest.mark.usefixtures("quick")
def test_usage_sampling_continues_without_calling_a_hung_nvidia_smi_again(
    bench, machine, monkeypatch
):
    monkeypatch.setattr(common, "GPU_ANSWER_S", 1.0)
    with start(ProcessProvider(), w={"command": "sleep 1000", "gpu": 1}) as cluster:
        cluster.wait_converged(DEADLINE_S)

        machine.set(fault="hang")

        node = seen(cluster, "w-0", lambda one: one.usage.gpu is None)
        sampler, calls = cluster.internals.assembly.usage.samplers["process"], machine.calls()
        for _ in range(2):
            before = sampler._asked_at
            seen(cluster, "w-0", lambda _one, before=before: sampler._asked_at > before)
        assert machine.calls() == calls
        assert node.usage.memory and not node.is_idle
        machine.set(fault="")


@pytest.mark.parametrize(
    ("env", "indexes"),
    [
        ({}, [0, 1, 2, 3]),
        ({"CUDA_VISIBLE_DEVICES": "1, 3"}, [1, 3]),
        ({"SLURM_JOB_ID": "7"}, []),
    ],
)
def test_a_node_with_a_machine_to_itself_reports_the_usage_of_every_gpu_it_can_see(
    machine, tmp_path, monkeypatch, env, indexes
):
    machine.set(1, **{"utilization.gpu": "[N/A]", "memory.used": "[N/A]"})
    for name, value in env.items():
        monkeypatch.setenv(name, value)

    with subprocess.Popen(["cat"], cwd=tmp_path, stdin=subprocess.PIPE) as keeper:
        answer = measure_node_usage({str(tmp_path): keeper.pid}, 20, is_alone=True)

    [reading] = common.parse_readings(answer).values()
    assert reading.gpus == tuple(
        GpuReading() if n == 1 else GpuReading(0, 4 * MIB) for n in indexes
    )


@pytest.mark.parametrize(
    ("has_program", "env", "gpus"),
    [
        (True, {}, (GpuReading(),)),
        (False, {"CUDA_VISIBLE_DEVICES": "0"}, (GpuReading(),)),
        (False, {}, ()),
    ],
)
def test_usage_reports_unknown_gpu_readings_when_nvidia_smi_is_unusable(
    tmp_path, monkeypatch, has_program, env, gpus
):
    if has_program:
        (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho Failed to initialize NVML; exit 255")
        (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setattr("cluster_reconciler.executors.node.agent.usage._DRIVERS", ())
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    with subprocess.Popen(["cat"], cwd=tmp_path, stdin=subprocess.PIPE) as keeper:
        for name, value in {"PATH": str(tmp_path), **env}.items():
            monkeypatch.setenv(name, value)
        answer = measure_node_usage({str(tmp_path): keeper.pid}, 20, is_alone=True)

    assert [reading.gpus for reading in common.parse_readings(answer).values()] == [gpus]


@pytest.mark.server
def test_status_shows_gpu_usage_of_a_rented_machine_only_while_the_reconciler_runs(
    tmp_path, machine
):
    machine.set(0, **{"utilization.gpu": 80})
    printed = []
    program = machine.bin / "nvidia-smi"
    read_gpu_usage(
        lambda query: printed.append(subprocess.getoutput(f"{program} {query} {FORMAT}")) or ""
    )
    script = shlex.quote(f"#!/bin/sh\necho {shlex.quote(printed[0])}")

    def node():
        said = project.run("status", "--json")[1]
        return next(iter(json.loads(said).get("nodes", ())), {}) if said.startswith("{") else {}

    with project_at_vast(tmp_path, speed=20, load=0.3, lag=0.2) as project:
        project.fake.prepare = f"echo {script} >/usr/bin/nvidia-smi; chmod +x /usr/bin/nvidia-smi"
        project.write(
            "image = 'pytorch/pytorch'\ngpu = 'RTX 4090:1'\nmax_price = 0.6\ncommand = 'sleep 1000'"
        )
        project.up()

        project.until(lambda: (node().get("usage") or {}).get("cpu") is not None, "it has figures")

        assert node()["usage"]["gpu"] == 20.0
        assert " 20%" in project.run("status")[1]
        project.kill()
        assert node()["usage"] is None

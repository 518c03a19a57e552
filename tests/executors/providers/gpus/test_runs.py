"""Real nodes, an sshd and a dockerd, with the GPUs of the stand-in."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from unittest import mock

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    DockerProvider,
    Group,
    ProcessProvider,
    ProviderError,
    RetryPolicy,
)
from cluster_reconciler.executors.node.machine import read_proc
from cluster_reconciler.executors.providers.docker import gpus as docker_gpus
from cluster_reconciler.executors.providers.docker.leases import ContainerLeases
from cluster_reconciler.executors.providers.gpus import waiting_line
from cluster_reconciler.messages import Room
from tests.kits.docker.engines import IMAGE
from tests.kits.gpus.kit import Machine, on_hosts
from tests.kits.gpus.queue import Run as QueuedRun
from tests.kits.process.process_kit import paths_under
from tests.kits.ssh.pings import Pings
from tests.kits.waiting import DEADLINE_S, until
from tests.proofs.gpus import compete, kill

pytestmark = pytest.mark.process


@contextmanager
def started(bench, provider, run_id=1, **keys):
    group = Group(
        "w", provider=provider.kind, command=f"exec sh {bench.shared}/node.sh",
        env={"SHARED": str(bench.shared)}, shape={"options": {"join_after": "0.05s"}}, **keys,
    )  # fmt: skip
    shape, retry = (
        ClusterShape(run_id, groups=[group]),
        RetryPolicy(initial_delay=timedelta(seconds=0.05)),
    )
    with Cluster.start(shape, providers=[provider], retry=retry) as cluster:
        yield cluster


def waits(cluster):
    return " ".join(node.waits_for or "" for node in cluster.status().nodes)


@pytest.mark.server
@pytest.mark.parametrize(
    "kinds",
    [("process", "ssh"), pytest.param(("ssh", "docker"), marks=pytest.mark.proof)],
    ids="+".join,
)
def test_two_runs_never_share_a_gpu_despite_killed_commands_and_reconcilers(bench, kinds):
    compete(bench, kinds, ["command", "reconciler"], random.Random(1))


@pytest.mark.server
def test_gpus_of_a_remote_docker_engine_are_listed_and_assigned(bench, machine):
    machine.set(0, **{"memory.used": 9000})
    run = bench.run("a", "remote", "count = 2\ngpu = 'A100:2'").up()

    [running], [waiting] = run.await_nodes(running=1, waiting=1)

    assert f"(GPU 0: 9000 MiB in use; GPU 1,2: {running['node']} of run a)" in waiting["waits_for"]
    assert until(bench.starts) == [(f"a/{running['node']}", ["1", "2"])]
    assert "1,2 (NVIDIA A100-SXM4-80GB)" in bench.cli("status", "a", running["node"])
    run.down()
    # A busy engine may still be removing the last container that ran `nvidia-smi`.
    until(lambda: not bench.engine.containers(), "no container is left")


@pytest.mark.server
def test_closing_the_docker_provider_removes_a_hanging_gpu_probe_container(bench, monkeypatch):
    def with_program(request, _gpus):
        return request | {"Entrypoint": ["sh", "-c", "sleep 1000"]}

    monkeypatch.setattr(docker_gpus.host_config, "with_gpus", with_program)
    provider = DockerProvider(host=bench.engine.host, image=IMAGE)
    (site := provider._gpus.site).image = IMAGE
    with ThreadPoolExecutor() as pool:
        pool.submit(site._cached_nvidia_smi, "--query-gpu=uuid")
        until(lambda: any(one["State"] == "running" for one in bench.engine.containers()))

        provider.close()

        assert not bench.engine.containers()


@pytest.mark.server
def test_docker_picks_another_gpu_if_a_competing_container_claims_the_same_gpu(bench, monkeypatch):
    engine, make = bench.engine, ContainerLeases._create_container

    def make_beside_a_rival(*arguments):
        if not engine.containers():
            labels = {"cluster-reconciler-gpus": bench.machine.uuids[0]}
            config = engine.api.create_host_config(network_mode="none")
            engine.api.start(
                engine.api.create_container(IMAGE, "sleep 1000", labels=labels, host_config=config)
            )
        return make(*arguments)

    monkeypatch.setattr(ContainerLeases, "_create_container", make_beside_a_rival)
    mounts = [f"{bench.shared}:{bench.shared}"]
    provider = DockerProvider(host=engine.host, image=IMAGE, network="host", mounts=mounts)
    with started(bench, provider, gpu=1) as cluster:
        [node] = cluster.wait_converged(DEADLINE_S).nodes

    assert (node.details["gpu_uuids"], node.attempt, node.last_error) == (
        bench.machine.uuids[1],
        1,
        None,
    )


def test_a_restarted_node_keeps_its_gpu_unless_that_gpu_has_disappeared(bench, machine):
    machine.set(0, **{"memory.used": 9000})
    with started(bench, ProcessProvider(), gpu=1, restart_on="same-machine") as cluster:
        cluster.wait_converged(DEADLINE_S)
        until(bench.starts)
        machine.set(0, **{"memory.used": 0})
        kill(*bench.commands())
        until(lambda: len(bench.starts()) == 2)
        machine.set(1, has_fallen_off=True)

        def has_moved():
            for pid in bench.commands():
                if machine.uuids[1].encode() in read_proc(pid, "environ"):
                    kill(pid)
            return bench.starts()[-1][1] == ["0"]

        until(has_moved)

    assert [devices for _, devices in bench.starts()[:2]] == [["1"], ["1"]]


@pytest.mark.server
def test_two_gangs_take_turns_on_the_gpus_of_hosts_that_share_a_home_folder(bench):
    second = Machine(bench.folder / "second", ["NVIDIA L4"] * 2)
    bench.add_host(bench.lab, second)
    gang = {"count": 2, "gpu": 2, "together": True, "restart": "never"}
    bench.machine.set(0, processes=[{"pid": 7}])

    with (
        started(bench, on_hosts(bench), 1, **gang) as one,
        started(bench, on_hosts(bench), 2, **gang) as two,
    ):
        until(lambda: "4 free GPUs for its gang" in waits(one) + waits(two))
        (bench.shared / "end-1").touch()
        (bench.shared / "end-2").touch()
        nodes = [node for cluster in (one, two) for node in cluster.wait_finished(DEADLINE_S).nodes]

    assert [(node.result, node.last_error) for node in nodes] == [("succeeded", None)] * 4
    assert (len(bench.starts()), bench.given_twice()) == (4, [])


@pytest.mark.server
def test_two_gangs_scaled_up_beyond_the_available_gpus_run_one_after_the_other(bench, monkeypatch):
    monkeypatch.setattr(waiting_line, "LEND_S", 0)
    gang = {"count": 2, "gpu": 1, "together": True, "restart": "never"}
    with (
        started(bench, on_hosts(bench), 1, **gang) as one,
        started(bench, ProcessProvider(), 2, **gang) as two,
    ):
        until(lambda: len(bench.starts()) == 4)
        before = dict(bench.starts())
        for cluster in (one, two):
            grown = replace(cluster.shape.groups[0], count=3)
            cluster.update_desired(ClusterShape(cluster.shape.run_id, groups=[grown]))
        until(lambda: len(bench.starts()) == 7)
        for run in "12":
            (bench.shared / f"end-{run}").touch()
        nodes = [node for cluster in (one, two) for node in cluster.wait_finished(DEADLINE_S).nodes]

    assert [(node.result, node.last_error) for node in nodes] == [("succeeded", None)] * 6
    assert before.items() <= dict(bench.starts()).items()
    assert not bench.given_twice()


@pytest.mark.proof
def test_status_reports_a_gpu_deadlock_between_docker_gangs_and_suggests_a_command_that_resolves_it(
    bench, monkeypatch
):
    hook = bench.folder / "hook"
    hook.mkdir()
    (hook / "sitecustomize.py").write_text(f"import {waiting_line.__name__} as m\nm.LEND_S = 0\n")
    monkeypatch.setitem(bench.env, "PYTHONPATH", str(hook))
    runs = [bench.run(name, "docker", "count = 2\ngpu = 1\ntogether = true").up() for name in "ab"]
    for run in runs:
        run.await_nodes(2)

    for run in runs:
        run.file.write_text(run.file.read_text().replace("count = 2", "count = 3"))
        bench.cli("apply", run.file, "--no-wait", "--yes")

    until(lambda: "a deadlock, which `stop -r b w` ends" in bench.cli("status", "a"))
    bench.cli("stop", "-r", "b", "w")
    runs[0].await_nodes(3)
    assert not bench.given_twice()


@pytest.mark.server
def test_a_job_frees_its_gpus_on_exit_even_while_the_reconciler_is_down(bench):
    job = "gpu = 4\nrestart = 'on-failure'"
    runs = [bench.run(kind, kind, job) for kind in ("process", "ssh")]
    for run, other in (runs, runs[::-1]):
        run.up("--unattended", "1h").await_nodes(1)
        run.kill()
        waiting = bench.run(f"after-{run.name}", other.name, "gpu = 4").up()
        said = f"which has no reconciler: `down -r {run.name}` ends that run"
        until(lambda said=said, waiting=waiting: said in str(waiting.nodes()))

        (bench.shared / f"end-{run.name}").touch()
        waiting.await_nodes(1)

        assert "1 of 1 job succeeded" in bench.cli("up", run.file, "--timeout", "30s")
        waiting.down()
    assert len(bench.starts()) == 4


@pytest.mark.proof
def test_a_job_that_needs_four_gpus_is_not_starved_by_many_single_gpu_jobs_of_the_same_run(
    bench, monkeypatch
):
    monkeypatch.setattr(waiting_line, "RESERVE_AFTER_S", 0)
    provider, done = on_hosts(bench), bench.shared / "done"
    job = {"provider": provider.kind, "restart": "never"}
    work = f"cd {bench.shared}; touch began; until [ -e go ]; do sleep 0.1; done"
    small = Group("s", command=work, count=2, gpu=1, **job)
    large = Group("large", command=f"touch {done}", gpu=4, **job)
    with Cluster.start(ClusterShape(1, groups=[small]), providers=[provider]) as cluster:
        until((bench.shared / "began").exists)
        cluster.update_desired(ClusterShape(1, groups=[small, large]))
        until(lambda: len(paths_under(bench.home, "*.next")) == 4)

        cluster.update_desired(ClusterShape(1, groups=[replace(small, count=14), large]))

        until(lambda: "GPU 2,3: kept for group large of run 1" in waits(cluster))
        (bench.shared / "go").touch()
        until(done.exists)
        assert {node.result for node in cluster.wait_finished(DEADLINE_S).nodes} == {"succeeded"}


@pytest.mark.server
def test_a_hanging_nvidia_smi_neither_disconnects_the_host_nor_restarts_its_node(
    bench, monkeypatch
):
    pings = Pings(monkeypatch)
    with started(bench, on_hosts(bench), 1, gpu=1) as one:
        one.wait_converged(DEADLINE_S)
        until(bench.starts)
        before = bench.commands()
        bench.machine.set(fault="hang")
        calls = bench.machine.calls()
        with started(bench, on_hosts(bench), 2, gpu=1) as two:
            until(lambda: "h0 has not listed its GPUs yet" in waits(two))
            until(lambda: bench.machine.calls() != calls, "nvidia-smi hangs")
            pings.await_answers(bench.lab.hosts[0])
            bench.machine.set(fault="")
            two.wait_converged(DEADLINE_S)
            until(lambda: len(bench.starts()) == 2)

        assert (bench.commands(), bench.lab.hosts[0].logins()) == (before, 2)
        assert [devices for _, devices in bench.starts()] == [["0"], ["1"]]


@pytest.mark.server
def test_docker_shows_its_room_without_a_pull_and_none_while_its_engine_is_off(bench):
    def query_capacity(image=IMAGE, host=bench.engine.host, **keys):
        with closing(DockerProvider(host=host, image=image)) as provider:
            return QueuedRun(provider, Group("w", count=1, command="true", **keys)).query_capacity()

    assert [query_capacity(), query_capacity(gpu=4), query_capacity(gpu=5)] == [
        Room.FREE,
        Room.FREE,
        Room.FULL,
    ]
    with mock.patch.object(docker_gpus.EngineGpuHost, "is_local", return_value=False):
        assert query_capacity("absent", gpu=1) is Room.UNKNOWN
    with pytest.raises(ProviderError):
        query_capacity(host=f"unix://{bench.folder}/none")
    assert not bench.engine.containers()

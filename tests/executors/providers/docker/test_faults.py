"""Slow pulls, broken connections, and a reconciler that ends."""

import base64
import json
import os
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from loguru import logger

from cluster_reconciler import Cluster, DockerProvider, ProviderError, ReadyCheck, RetryPolicy
from cluster_reconciler.executors.providers.docker.engine import configuration, pull
from cluster_reconciler.executors.providers.docker.engine.api import Engine, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import EngineAddress
from cluster_reconciler.executors.providers.docker.supervisor import watch
from cluster_reconciler.messages import CheckObserved
from tests.kits.clocks import SteppedClock
from tests.kits.docker.docker_kit import IDLE, Node, Told, expire_heartbeat, run_in, seconds, shape
from tests.kits.docker.engines import IMAGE, own_engine, root_files
from tests.kits.docker.servers import Registry, Relay, own_sshd, serving
from tests.kits.documents import follow_guide
from tests.kits.ports import free_port
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until

COUNT = "n=0; while :; do echo $((n += 1)); sleep 0.05; done"


@pytest.fixture
def registry(tmp_path):
    with serving(Registry()) as registry:
        logins = {registry.host: {"username": "me", "auth": "bWU6d29yZA=="}}
        (tmp_path / "config.json").write_text(json.dumps({"auths": logins}))
        yield registry


@pytest.fixture
def relay(engine):
    with serving(Relay(engine)) as relay:
        yield relay


@pytest.mark.server
def test_docker_nodes_share_a_single_background_image_pull(make, registry, told, monkeypatch):
    monkeypatch.setattr(pull, "REPORT_EVERY_S", 0)
    provider = make(image=registry.image)
    one, other = Node(provider), Node(provider, attempt=2)
    until(lambda: one.endpoint() or " MB" in told.waiting[one.identity].what)
    assert (one.endpoint(), len(provider.list_leases(1))) == (None, 2)

    registry.go.set()

    one.start().ready()
    assert other.endpoint() and not any(told.waiting.values())
    assert told.lines.count(f"pulling {registry.image}") == 1
    assert " MB" in told.lines[-2] and told.lines[-1].startswith("pulled ")


@pytest.mark.server
def test_drain_does_not_wait_for_a_docker_image_pull(make, registry):
    provider = make(image=registry.image)
    with Cluster.start(shape(), providers=[provider]) as cluster:
        until(lambda: provider.list_leases(1))

        cluster.drain(DEADLINE_S)

        assert provider.list_leases(1) == []


@pytest.mark.proof
def test_a_slow_docker_image_pull_continues_after_its_node_times_out_and_is_retried(
    monkeypatch, make, registry
):
    provider = make(image=registry.image)
    retry, clock = RetryPolicy(operation_timeout=NEVER, endpoint_timeout=2 * NEVER), SteppedClock()
    clock.drive_clusters(monkeypatch)
    with Cluster.start(shape(), providers=[provider], retry=retry) as cluster:
        clock.advance_until(
            lambda: any(one.identity.attempt > 1 for one in provider.list_leases(1)),
            step=NEVER_S / 20,
        )

        registry.go.set()

        assert cluster.wait_converged(DEADLINE_S).counts.ready == 1


@pytest.mark.server
def test_an_unauthorized_image_pull_suggests_docker_login(make, registry, tmp_path):
    (tmp_path / "config.json").write_text("{}")

    with pytest.raises(ProviderError, match=r"/app cannot be pulled: .*`docker login`"):
        Node(make(image=registry.image)).start()


@pytest.mark.server
@pytest.mark.parametrize("state", ["cut", pytest.param("silent", marks=pytest.mark.proof)])
def test_a_docker_node_survives_an_engine_disconnect_without_losing_output(
    relay, make, told, state
):
    ready = ReadyCheck(command="true", every=seconds(0.1), failures=1)
    node = Node(make(host=relay.host), COUNT, ready=ready).start().ready().prints("2")

    relay.state = state
    assert until(lambda: told.waiting[node.identity]).unreachable
    assert "does not answer" in until(lambda: told.warnings.get("engine of docker"))
    relay.state, count = "open", len(node.lines) + 5

    until(lambda: not told.waiting[node.identity] and not any(told.warnings.values()))
    lines = node.prints(str(count)).lines.copy()
    assert lines == [str(n + 1) for n in range(len(lines))]
    assert node.reasons == []


@pytest.mark.server
def test_a_check_counts_as_failing_while_the_engine_is_cut_off_and_is_then_repeated_at_once(
    relay, make
):
    node = Node(make(host=relay.host), ready=ReadyCheck(command="true", every=NEVER))
    node.start().ready()

    def faults():
        return [report.fault for report in node.reports if type(report) is CheckObserved]

    relay.state = "cut"
    assert until(faults)[0].endswith("does not answer")

    relay.state = "open"
    until(lambda: faults()[1:] == [None], faults)


@pytest.mark.server
@pytest.mark.usefixtures("fast_heartbeats")
def test_a_container_cut_off_from_the_reconciler_for_too_long_stops_and_later_reports_why(
    relay, make, engine
):
    Node(make(unattended=2 * NEVER)).start().ready().provider.close()
    node = Node(make(host=relay.host, lost_after=NEVER)).start().ready()

    relay.state = "cut"
    expire_heartbeat(engine, node)
    assert node.reasons == []
    relay.state = "open"

    assert "raise lost_after" in node.reason()


@pytest.mark.proof
@pytest.mark.usefixtures("fast_heartbeats")
def test_a_paused_container_is_reported_as_lost_without_affecting_another_container(
    make, engine, monkeypatch
):
    clock = SteppedClock()
    monkeypatch.setattr(watch, "monotonic", clock.monotonic)
    provider = make(lost_after=NEVER)
    paused, other = (Node(provider, attempt=n).start().ready() for n in (1, 2))

    engine.api.pause(paused.name)
    beat = run_in(engine, other, "cat beat")
    until(lambda: run_in(engine, other, "cat beat") != beat, "the neighbour gets heartbeats")
    clock.advance_until(lambda: paused.reasons, step=NEVER_S)

    assert "it is paused" in paused.reason()
    paused.destroy()
    assert (other.reasons, len(engine.containers(ended=False))) == ([], 1)


@pytest.mark.server
def test_a_new_docker_provider_takes_over_a_running_node_without_restarting_its_command(
    make, engine, tmp_path
):
    command, ready = f"echo >>/t/starts; echo up; seq 200; {IDLE}", ReadyCheck(output="up")
    first = make(unattended=600, mounts=[f"{tmp_path}:/t"])
    Node(first, command, ready=ready).start().ready()
    first.close()

    Node(make(), command, ready=ready).start().ready().prints("200").provider.close()

    until(lambda: not engine.containers(ended=False))
    assert (tmp_path / "starts").read_text() == "\n"


@pytest.mark.server
def test_a_container_started_by_an_earlier_reconciler_gets_its_grace_period_when_destroyed(
    make, tmp_path
):
    command = "trap 'sleep 0.3; echo >/t/saved; exit' TERM; echo on; sleep 1000 & wait"
    first = make(unattended=600, mounts=[f"{tmp_path}:/t"])
    Node(first, command).start().prints("on").provider.close()
    node, heard = Node(make(), command), Told()
    node.provider.send_notices_to(heard)
    node.endpoint()
    until(lambda: heard.waiting)

    node.destroy()

    assert (tmp_path / "saved").exists()


@pytest.mark.server
@pytest.mark.parametrize("last", ["made", "started", "verifying"])
def test_restarting_the_provider_does_not_repeat_a_containers_startup_check(
    make, tmp_path, monkeypatch, last
):
    first, command = make(unattended=600, mounts=[f"{tmp_path}:/t"]), f"echo on; {IDLE}"
    checks = ("echo >>/t/starts; echo checks; until [ -e /t/go ]; do sleep 0.05; done",)
    if last == "made":
        monkeypatch.setattr(first._leases, "start", lambda identity: None)
    node = Node(first, command, verify_commands=checks)
    if last == "verifying":
        node.start().prints("checks")
    first.close()

    node = Node(make(), command, verify_commands=checks).start().prints("checks")
    (tmp_path / "go").touch()

    node.ready()
    assert (tmp_path / "starts").read_text() == "\n"


@pytest.mark.server
def test_containers_exit_when_their_reconciler_is_killed(engine, repository):
    program = (
        "import os; from cluster_reconciler import DockerProvider\n"
        "from tests.kits.docker.docker_kit import Node\n"
        f"made = DockerProvider(host={engine.host!r}, image={IMAGE!r}, network='host', lost_after=600)\n"
        "Node(made).start().ready()\n"
        "os.kill(os.getpid(), 9)"
    )

    assert (
        subprocess.run([sys.executable, "-c", program], cwd=repository, check=False).returncode
        == -9
    )

    until(lambda: [one["State"] for one in engine.containers()] == ["exited"])


@pytest.mark.server
def test_a_docker_engine_over_ssh_requires_a_known_host_key(make, engine, tmp_path, monkeypatch):
    with own_sshd(tmp_path):
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        host = f"ssh://box{engine.socket}"
        node = Node(make(host=host), COUNT).start().ready().prints("1")
        assert node.endpoint().host == "127.0.0.1"
        node.destroy()

        (tmp_path / "known").unlink()

        with pytest.raises(ProviderError, match="Host key verification failed; check that `ssh"):
            make(host=host).list_leases(1)


@pytest.mark.server
def test_containers_reach_each_other_at_their_endpoints_and_publish_their_ports():
    with own_engine(own_network=True) as engine:
        engine.api.create_network("ours")
        with closing(
            DockerProvider(host=engine.host, image=IMAGE, network="ours", ports=["81"])
        ) as provider:
            server = Node(
                provider,
                "echo $CLUSTER_RECONCILER_ADDRESS; httpd -f",
                ready=ReadyCheck(port=80),
                options={"ports": "80 82"},
            )
            host = server.endpoint().host
            server.start().ready().prints(host)

            Node(
                provider, f"echo GET / | nc {host} 80 >/dev/null && echo reached; {IDLE}", attempt=2
            ).start().prints("reached")

            published = [
                {port["PrivatePort"] for port in one["Ports"] if port["PublicPort"]}
                for one in engine.containers()
            ]
            assert sorted(published, key=len) == [{81}, {80, 82}]
            [chosen, *_] = engine.api.port(server.name, 80)
            assert f"{chosen['HostIp']}:{chosen['HostPort']}->80/tcp" in server.endpoint().ports


@pytest.mark.server
def test_the_docker_example_runs_and_ctrl_c_removes_its_containers(
    repository, tmp_path, monkeypatch
):
    log, command = tmp_path / "log", ["up", "examples/docker.toml", "--logs"]
    with own_engine(own_network=True) as engine, log.open("w") as out:
        engine.add_image("busybox:1.37", root_files())
        monkeypatch.setenv("DOCKER_HOST", engine.host)
        program = [sys.executable, "-m", "cluster_reconciler"]
        with subprocess.Popen(program + command, cwd=repository, stdout=out, stderr=out) as up:
            try:
                until(lambda: up.poll() is not None or "converged: " in log.read_text())
            finally:
                up.send_signal(signal.SIGINT)

        assert (up.returncode, engine.containers()) == (-signal.SIGINT, []), log.read_text()
        assert log.read_text().count(" hello\n") >= 2


@pytest.mark.server
def test_the_docker_guide_fetches_its_result_and_leaves_no_container(engine, tmp_path, monkeypatch):
    engine.add_image("busybox:1.37", root_files())
    monkeypatch.setenv("DOCKER_HOST", engine.host)

    follow_guide("docs/guides/docker.md", tmp_path)

    assert (tmp_path / "outputs/count-0/count.txt").read_text() == "3\n"
    assert engine.containers() == []


@pytest.mark.server
def test_every_call_to_a_docker_engine_that_is_shutting_down_fails_with_the_same_warning(relay):
    heard = []
    with closing(Engine(EngineAddress(relay.host), heard.append)) as engine:
        with engine.connection(reuse=True):
            relay.state = "closing"
            with pytest.raises(NoEngineAnswer):
                engine.version()

        # Its old connection would still be answered.
        with pytest.raises(NoEngineAnswer):
            engine.version()
        assert heard == [None, heard[1], heard[1]]

        relay.state = "open"
        assert engine.version().text and heard[-1] is None


@pytest.mark.server
@pytest.mark.parametrize(
    ("status", "advice"),
    [(429, "limits pulls; wait"), (503, "is down; try again"), (None, "cannot reach its registry")],
)
def test_the_error_for_a_failed_image_pull_gives_advice_specific_to_the_cause(
    make, registry, status, advice
):
    registry.status = status
    image = registry.image if status else f"127.0.0.1:{free_port()}/app"

    with pytest.raises(ProviderError, match=f"cannot be pulled: .*{advice}"):
        Node(make(image=image)).start()


@pytest.mark.process
@pytest.mark.parametrize(
    ("helper", "fault"),
    [
        ("""echo '{"Username": "me", "Secret": "word"}'""", None),
        ("echo credentials not found in native keychain; exit 1", None),
        ("echo locked >&2; exit 1", "docker-credential-test failed: locked"),
        ("sleep 1000", "docker-credential-test did not answer within 0.1 s; unlock"),
    ],
)
def test_docker_login_uses_the_credential_helper_and_reports_its_failure_or_timeout(
    tmp_path, monkeypatch, helper, fault
):
    config = {"credsStore": "test", "auths": {"box:5000": {"auth": "bWU6d29yZA=="}}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "docker-credential-test").write_text(f"#!/bin/sh\n{helper}\n")
    (tmp_path / "docker-credential-test").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(configuration, "HELPER_S", 0.1 if "sleep" in helper else 60)

    headers, why_none = configuration.login_headers("box:5000/app")

    if fault:
        assert (headers, fault in why_none) == ({}, True), why_none
    else:
        [header] = headers.values()
        assert {"me", "word"} <= {*json.loads(base64.urlsafe_b64decode(header)).values()}


@pytest.mark.server
def test_an_unreachable_docker_engine_is_logged_once_despite_many_node_retries(relay, make):
    logged, retry = [], RetryPolicy(initial_delay=seconds(0.02), max_delay=seconds(0.05))
    with Cluster.start(shape(count=2), providers=[make(host=relay.host)], retry=retry) as cluster:
        cluster.wait_converged(DEADLINE_S)
        sink = logger.add(logged.append, level="WARNING")
        retries = (event for event in cluster.events() if event.kind == "retry")
        relay.state = "cut"

        cluster.update_desired(shape("exec sleep 999", count=2))  # At once, so nothing stalls.

        assert all("does not answer" in next(retries).text for _ in range(8))
        logger.remove(sink)
        relay.state = "open"
    assert sum("does not answer" in line for line in logged) == 1, logged

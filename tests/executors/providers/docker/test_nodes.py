"""A node in a container does what docs/reference/nodes.md says."""

import socket

import pytest

from cluster_reconciler import Cluster, ProviderError, ProviderMount, ReadyCheck
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.executors.providers.docker.supervisor import watches
from cluster_reconciler.messages import Disposition
from tests.kits.docker.docker_kit import IDLE, Node, seconds, shape
from tests.kits.docker.engines import root_files
from tests.kits.node_ends import assert_end, each_end
from tests.kits.ports import free_port
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


def test_a_cluster_replaces_a_deleted_container_and_removes_all_containers_on_shutdown(
    make, engine
):
    with Cluster.start(shape(count=2), providers=[make()]) as cluster:
        cluster.wait_converged(DEADLINE_S)
        engine.api.remove_container(engine.containers()[0], force=True)

        until(lambda: len(engine.containers()) == 2)
        assert cluster.wait_converged(DEADLINE_S).counts.ready == 2

    assert engine.containers() == []


@each_end
def test_an_ended_docker_node_reports_its_exit_code_and_host(make, command, boot, code, words):
    with Cluster.start(shape(command, **boot), providers=[make()]) as cluster:
        assert_end(cluster, code, words, "localhost")


def test_a_secret_reaches_the_container_command_but_not_docker_inspect_or_the_logs(
    make, engine, tmp_path
):
    secret = "it's $(very) \\ sécret\nsecond-line"
    command = f'printf %s "$KEY" >/out/key; echo "$KEY"; echo $CLUSTER_RECONCILER_NODE; {IDLE}'
    node = Node(make(mounts=[f"{tmp_path}:/out"]), command, env={"KEY": "env:KEY"})

    node.start(KEY=secret).prints("web-0")

    assert (tmp_path / "key").read_text() == secret
    shown = engine.api.inspect_container(node.name), node.lines, node.reports
    assert "second-line" not in str(shown)


def test_a_groups_container_settings_override_the_defaults_of_its_docker_provider(
    make, engine, tmp_path
):
    provider = make(memory="1g", cpus=0.5, shm_size="8m", mounts=["data:/a", "data:/b"])
    options, mount = {"memory": "64m", "user": "1234"}, ProviderMount(str(tmp_path), "/b", True)

    node = Node(provider, f"id -u; {IDLE}", options=options, mounts=(mount,)).start()

    found = engine.api.inspect_container(node.ready().prints("1234").name)
    limits = [found["HostConfig"][key] for key in ("Memory", "CpuQuota", "ShmSize")]
    assert limits == [64 << 20, 50_000, 8 << 20]
    mounts = {(one["Destination"], one["Type"], one["RW"]) for one in found["Mounts"]}
    assert mounts == {("/a", "volume", True), ("/b", "bind", False)}


def test_a_docker_node_without_a_command_runs_the_images_default_command(make, engine):
    changes = [
        'ENTRYPOINT ["sh", "-c"]',
        f'CMD ["echo $A $PWD; {IDLE}"]',
        "ENV A=b",
        "WORKDIR /bin",
    ]
    image = engine.add_image("localhost/own:1", root_files(), changes)

    Node(make(), "", image=image).start().prints("b /bin")


@pytest.mark.parametrize(
    ("command", "more", "reason"),
    [
        ("printf oh >&2; echo other; exit 3", {}, "exited with code 3: oh; its command"),
        ("seq 30000; exit 1", {}, "exited with code 1: 30000;"),
        ("sleep 100 &", {}, "the command must stay in the foreground"),
        ("kill -SEGV $$", {}, "was ended by SIGSEGV"),
        (
            "dd if=/dev/zero of=/dev/null bs=200M",
            {"options": {"memory": "32m"}},
            "out of memory (the limit is 32 MiB)",
        ),
        (
            IDLE,
            {"verify_commands": ("echo a", "false")},
            "`verify` exited with code 1: `false` printed nothing",
        ),
        (IDLE, {"verify_commands": (IDLE,), "verify_time": seconds(0.1)}, "raise verify_time"),
        (
            IDLE,
            {
                "verify_commands": ("echo up",),
                "ready": ReadyCheck(output="up", timeout=seconds(0.3)),
            },
            "was not ready within 0.3 s",
        ),
    ],
)
def test_a_failed_docker_node_reports_the_reason_and_its_container_is_listed_as_dead(
    make, command, more, reason
):
    node = Node(make(), command, **more).start()

    assert reason in node.reason()
    until(lambda: node.provider.list_leases(1)[0].state is LeaseState.DEAD)


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"mounts": ["/proc/missing:/a"]}, "/proc/missing"),
        ({"network": "missing"}, "docker network ls"),
        ({"gpus": "device=99"}, "the container cannot start|use Podman 5.4"),
        ({"image": ""}, "set image"),
    ],
)
def test_a_container_that_cannot_start_is_removed_and_the_error_gives_advice(
    make, engine, settings, advice
):
    with pytest.raises(ProviderError, match=advice) as raised:
        Node(make(**settings))

    assert raised.value.error.disposition is Disposition.DEFINITE
    assert engine.containers() == []


@pytest.mark.parametrize("sign", ["port", "command", "output"])
def test_a_docker_node_joins_the_cluster_only_after_its_readiness_check_passes(
    make, tmp_path, sign
):
    port = free_port()
    ready = ReadyCheck(**{sign: {"port": port, "command": "test -e $GO", "output": "is up"}[sign]})
    command = (
        "sleep 0.2; echo waiting; until [ -e $GO ]; do sleep 0.05; done; "
        rf"printf 'is \033[1mup\n'; httpd -f -p 127.0.0.1:{port}"
    )
    node = Node(make(mounts=[f"{tmp_path}:/t"]), command, ready=ready, env={"GO": "/t/go"})
    assert not node.start().prints("waiting").has_joined()

    (tmp_path / "go").touch()

    node.ready()


def test_a_docker_node_fails_if_the_port_of_its_readiness_check_is_taken(make):
    with socket.create_server(("127.0.0.1", 0)) as other:
        node = Node(make(), ready=ReadyCheck(port=other.getsockname()[1])).start()

        assert "is taken by another program" in node.reason()


def test_a_hanging_docker_ready_check_is_killed_and_consecutive_failures_end_the_node(make):
    check = (
        "echo >>/n; case $(wc -l </n) in 1) ;; 2) sleep 77; true;; "
        "*) echo left: $(ps | grep -c 'sleep 77$'); exit 4;; esac"
    )
    ready = ReadyCheck(command=check, every=seconds(0.05), failures=2, check_time=seconds(1.5))

    node = Node(make(), ready=ready).start().ready()

    assert "its check failed 2 times: `ready.command` exited with code 4: left: 0" in node.reason()


@pytest.mark.parametrize("shell", ["busybox", *proofs("sh", "bash")])
def test_stopping_a_container_gives_a_detached_daemon_sigterm_and_time_to_finish(
    make, engine, shell
):
    image = engine.add_image(f"localhost/with:{shell}", root_files(shell))
    daemon = "trap 'sleep 0.2; echo saved; exit' TERM; echo on; sleep 1000 & wait"
    ready, long = ReadyCheck(command="true"), seconds(600)
    node = Node(
        make(), f'(setsid sh -c "{daemon}" &); {IDLE}', image=image, ready=ready, stop_time=long
    )

    node.start().ready().prints("on").destroy()

    assert (node.lines, node.reasons) == (["on", "saved"], [])


def test_a_container_command_that_ignores_sigterm_is_killed_with_a_warning(make, monkeypatch):
    warned = []
    monkeypatch.setattr(watches, "warn_killed", lambda *said: warned.append(said))
    node = Node(make(), f"trap '' TERM; echo on; {IDLE}", stop_time=seconds(0.2))

    node.start().prints("on").destroy()

    assert warned == [("web-0", 0.2, "stop_time")]


def test_a_container_command_failure_is_reported_before_its_background_processes_exit(make):
    node = Node(make(), "trap '' TERM; sleep 1000 & exit 5", stop_time=seconds(600)).start()

    assert node.reason().startswith("exited with code 5")
    assert Node(make()).start().reason().startswith("exited with code 5"), (
        "also to the next process"
    )


def test_a_log_file_listed_in_the_stderr_sources_setting_appears_in_a_docker_nodes_output(make):
    Node(make(), verify_commands=("echo a >log",), stderr_sources=("log",)).start().prints("a")


def test_restarting_a_command_in_a_container_does_not_repeat_the_output_of_its_first_start(make):
    node = Node(make(), f"echo $LIFE; {IDLE}").start(LIFE="one").prints("one")
    node.provider.cancel_bootstrap(node.identity, 1)

    assert node.start(LIFE="two").prints("two").lines == ["one", "two"]

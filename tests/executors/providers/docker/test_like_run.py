"""What works with `docker run` works for a node, or the failure says what to do."""

import json
import os
from http.client import HTTPConnection
from shlex import quote

import pytest

from cluster_reconciler import ProviderError, ProviderMount, ReadyCheck
from tests.kits.docker.docker_kit import IDLE, Lives, Node, seconds
from tests.kits.docker.engines import root_files
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = pytest.mark.server

GREEDY = "dd if=/dev/zero of=/dev/null bs=200M"
LIMIT = "ran out of memory (the limit is 32 MiB); raise memory"


def test_device_ulimit_capability_and_mount_settings_reach_the_container(make, engine, tmp_path):
    provider = make(
        devices=["/dev/zero:/dev/other"],
        ulimits=["nofile=99:100", "nproc=999"],
        cap_drop=["ALL"],
        group_add=["4321"],
        extra_hosts=["db:198.18.0.5"],
        security_opt=["no-new-privileges"],
        mounts=[f"{tmp_path}:/a:ro,z"],
    )
    command = (
        "echo $(head -c3 /dev/other | wc -c) $(ulimit -n) $(ulimit -Hn) $(id -G | grep -c 4321) "
        "$(grep db /etc/hosts) $(grep -e CapEff -e NoNewPrivs /proc/self/status | cut -f2) "
        f"$(touch /a/x 2>&- || echo read-only) $(touch /b/x && echo written) "
        f"$(readlink /proc/self/ns/ipc); {IDLE}"
    )
    options = {"cap_add": "KILL CHOWN", "ipc": "host", "enable": "cap_add ipc"}
    own = ProviderMount(str(tmp_path), "/b", options=("z",))
    ipc = os.readlink("/proc/self/ns/ipc")

    node = Node(provider, command, options=options, mounts=(own,)).start()

    assert until(lambda: node.lines or node.reasons) == [
        f"3 99 100 1 198.18.0.5 db 0000000000000021 1 read-only written {ipc}"
    ]
    assert len(engine.containers()) == 1


@pytest.mark.parametrize("options", ["", ":z"])
def test_a_missing_docker_mount_source_is_refused_and_not_created(make, engine, tmp_path, options):
    with pytest.raises(
        ProviderError, match=f"does not exist: {tmp_path}/a b; create that path on the"
    ):
        Node(make(mounts=[f"{tmp_path}/a b:/a{options}", f"{tmp_path}:/b"]))

    assert not (tmp_path / "a b").exists() and engine.containers() == []


def test_published_ports_on_the_docker_host_network_give_a_single_warning(make, told):
    provider = make(ports=["8080:80"])

    Node(provider), Node(provider, attempt=2)

    [warning] = told.warnings.values()
    assert warning.startswith("web: ") and "ports" in warning and "host" in warning


@pytest.mark.parametrize("shell", ["sh", *proofs("busybox", "bash")])
def test_unusual_variable_names_and_proxy_settings_reach_the_container_command(
    make, engine, tmp_path, shell
):
    changes = ["ENV of.image=1", "ENV both.set=image", 'CMD ["env"]']
    image = engine.add_image(f"localhost/odd:{shell}", root_files(shell), changes)
    env = {"a.b": "it's $x", "both.set": "group", "1-st": "", "no_proxy": "own"}
    proxies = {"httpProxy": "http://me:long-password@proxy:3128", "noProxy": "a,b"}
    (tmp_path / "config.json").write_text(json.dumps({"proxies": {"default": proxies}}))
    ready = ReadyCheck(command="env | grep -q ^a.b=")

    own = Node(
        make(image=image),
        f"cd /bin && A=1 ./env; echo end; {IDLE}",
        env=env,
        ready=ready,
    ).start()
    of_image = Node(make(image=image), "", env=env, attempt=2).start()

    of_image.reason()
    for node in (own.ready().prints("end"), of_image):
        assert {"a.b=it's $x", "both.set=group", "1-st=", "of.image=1"} <= {*node.lines}
        assert {"HTTP_PROXY=http://me:***@proxy:3128", "NO_PROXY=a,b"} <= {*node.lines}
        assert "no_proxy=own" in node.lines


@pytest.mark.parametrize("shell", ["busybox", *proofs("sh", "bash")])
def test_text_written_to_stdout_or_stderr_of_pid_1_appears_in_the_docker_log_with_no_stray_lines(
    make, engine, shell
):
    image = engine.add_image(f"localhost/with:{shell}", root_files(shell))
    command = "echo a >/proc/1/fd/2; echo b >/proc/1/fd/1; sleep 1000 & exit 3"
    node = Lives(make(image=image))

    for life in (1, 2):
        assert node.live(life, command).end().exit_code == 3

    def logged():
        lines = engine.api.logs(node.name).decode().splitlines()
        return sorted(line for line in lines if line[0] != "[")

    until(lambda: len(logged()) >= 4)  # The engine reads each stream by itself.
    assert logged() == ["a", "a", "b", "b"]


def test_a_docker_images_own_health_check_is_disabled_in_a_nodes_container(make, engine):
    check = {"Test": ["CMD-SHELL", 'test "$PORT"'], "Interval": 10**7, "Retries": 1}
    image = engine.derive_image("localhost/checked:1", Healthcheck=check)

    node = Node(make(image=image), env={"PORT": "1"}).start().ready()

    assert not engine.api.inspect_container(node.name)["State"].get("Health", {}).get("Status")


def test_docker_requests_include_the_api_version_in_their_path(make, engine, monkeypatch):
    paths, original = [], HTTPConnection.putrequest

    def noted(self, method, path, **more):
        paths.extend([path] * (self.host == "docker"))
        original(self, method, path, **more)

    monkeypatch.setattr(HTTPConnection, "putrequest", noted)

    Lives(make()).live(1).ready().destroy()

    assert {path.split("/")[1] for path in paths} == {"_ping", f"v{engine.api.api_version}"}


def test_failure_reason_names_the_memory_limit_when_a_container_child_is_oom_killed(make):
    node = Node(make(memory="32m"), f"{GREEDY} || exit 1").start()

    assert "exited with code 1" in node.reason() and LIMIT in node.reason()


def test_a_container_command_that_exits_0_after_a_childs_oom_kill_has_failed(make):
    node = Lives(make(memory="32m"))

    first, second = node.live(1, f"{GREEDY} & wait").end(), node.live(2, "true").end()

    assert (first.exit_code, LIMIT in first.reason, second.exit_code) == (137, True, 0)


def test_out_of_memory_is_reported_only_for_the_container_command_that_hit_the_limit(make):
    node, ready = Lives(make(memory="32m")), ReadyCheck(command="false", timeout=seconds(0.1))

    assert LIMIT in node.live(1, f"{GREEDY} || exit 1").end().reason
    assert "memory" not in node.live(2, "exit 1").end().reason
    assert LIMIT in node.live(3, verify_commands=(f"{GREEDY}; true",), ready=ready).end().reason


def test_a_command_that_needs_the_images_entrypoint_fails_with_a_suggested_fix_that_works(
    make, engine, tmp_path
):
    (tmp_path / "train").write_text(f"#!/bin/sh\necho trains; {IDLE}")
    (tmp_path / "train").chmod(0o755)
    entrypoint = json.dumps(["sh", "-c", 'PATH=/t:$PATH exec "$@"', "entry"])
    image = engine.add_image("localhost/conda:1", root_files(), [f"ENTRYPOINT {entrypoint}"])
    provider = make(image=image, mounts=[f"{tmp_path}:/t"])

    advised = Node(provider, "train").start().reason().partition("begin command with `")[2]

    Node(provider, f"{advised.partition('`')[0]} train", attempt=2).start().prints("trains")


@pytest.mark.parametrize("command", ["init", f"echo {quote('can only run as pid 1')}; exit 100"])
def test_a_container_program_that_requires_pid_1_fails_with_advice_to_change_the_command(
    make, command
):
    assert "set command to the program that" in Node(make(), command).start().reason()


def test_a_service_of_an_unknown_user_gets_a_name_and_a_home_that_its_check_shares(make):
    command = f"mkdir -p ~/.cache/hub && echo $USER && {IDLE}"
    check = ReadyCheck(command="test -d ~/.cache/hub")

    node = Node(make(user="1234:1234"), command, ready=check).start()

    assert node.ready().prints("user").reasons == []


@pytest.mark.parametrize("shell", ["busybox", *proofs("sh", "bash")])
def test_a_new_home_has_the_files_of_the_old_one_and_outlasts_a_restart(
    make, engine, tmp_path, shell
):
    (tmp_path / "model").write_text("weights\n")
    image = engine.add_image(f"localhost/home:{shell}", root_files(shell), ["ENV HOME=/app"])
    provider = make(user="1234:1234", mounts=[f"{tmp_path}/model:/app/.cache/model:ro"])
    node = Lives(provider, image=image)

    assert node.live(1, "cat ~/.cache/model >~/.cache/copy").end().exit_code == 0
    assert node.live(2, "grep weights ~/.cache/copy").end().exit_code == 0
    assert node.live(3, "test $HOME = /bin", env={"HOME": "/bin"}).end().exit_code == 0


def test_a_missing_home_stays_if_the_user_can_make_it(make, engine):
    image = engine.derive_image("localhost/home:missing", Env=["HOME=/dev/shm/a/b"])
    node = Lives(make(user="1234"), image=image)

    assert node.live(1, "mkdir -p ~/.cache && test -d /dev/shm/a/b/.cache").end().exit_code == 0

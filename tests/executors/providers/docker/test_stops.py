"""A container's main process gets its own stop signal, before the others get TERM."""

import shutil
import socket

import pytest

from cluster_reconciler import ReadyCheck
from cluster_reconciler.executors.providers.docker.scripts.node import parse_linux_signal
from tests.kits.docker.docker_kit import Node, seconds
from tests.kits.docker.engines import root_files
from tests.kits.ports import free_port
from tests.kits.variants import proofs
from tests.kits.waiting import until

LONG = seconds(600)
SERVER = """
trap 'echo server got TERM; exit' TERM
trap 'echo server got {name}; sleep 0.2; echo server ends; exit' {name}
(trap 'echo worker got TERM; exit' TERM; echo on; sleep 1000 & wait) &
while :; do sleep 1000 & wait; done
"""
NGINX = """
daemon off; user root; pid /t/pid; error_log /proc/1/fd/2 notice;
events {{}}
http {{ access_log off; limit_rate 64k; server {{ listen 127.0.0.1:{port}; root /t; }} }}
"""


@pytest.mark.parametrize(
    ("text", "found"),
    [("PWR", (30, "PWR")), ("3", (3, "QUIT")), ("RTMIN+3", (37, "RTMIN+3"))],
)
def test_stop_signal_names_and_numbers_resolve_to_linux_signals(text, found):
    assert parse_linux_signal(text) == found


@pytest.mark.server
@pytest.mark.parametrize(
    ("shell", "own", "name", "command"),
    [
        ("busybox", "", "QUIT", "/t/server"),
        ("sh", "SIGINT", "INT", "cd /t && ./server; echo goes on"),
        *proofs(("bash", "usr1", "USR1", "/t/server | cat")),
    ],
)
def test_a_containers_main_process_handles_its_stop_signal_before_others_get_sigterm(
    make, engine, tmp_path, shell, own, name, command
):
    image = engine.add_image(f"localhost/with:{shell}", root_files(shell))
    image = engine.derive_image(f"localhost/quit:{shell}", image, StopSignal="SIGQUIT")
    (tmp_path / "server").write_text(f"#!/bin/sh\nexec >/proc/1/fd/2{SERVER.format(name=name)}")
    (tmp_path / "server").chmod(0o755)
    provider = make(image=image, mounts=[f"{tmp_path}:/t"])
    node = Node(provider, command, stop_signal=own, stop_time=LONG).start().prints("on")

    node.destroy()

    assert node.lines == ["on", f"server got {name}", "server ends", "worker got TERM"]


@pytest.mark.server
@pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")
def test_nginx_finishes_a_download_while_its_container_is_stopped(make, engine, tmp_path):
    files = root_files(programs=("nginx",))
    image = engine.add_image("localhost/nginx:0", files)
    image = engine.derive_image("localhost/nginx:1", image, StopSignal="SIGQUIT")
    port, size = free_port(), 100_000
    (tmp_path / "file").write_bytes(b"x" * size)
    (tmp_path / "conf").write_text(NGINX.format(port=port))
    command = "mkdir -p /var/lib/nginx /etc; echo root:x:0:0::/: >/etc/passwd; "
    command += "echo root:x:0: >/etc/group; nginx -e stderr -c /t/conf"
    provider = make(image=image, mounts=[f"{tmp_path}:/t"])
    node = Node(provider, command, ready=ReadyCheck(port=port), stop_time=LONG).start().ready()
    with socket.create_connection(("127.0.0.1", port)) as client, client.makefile("rb") as answer:
        client.sendall(b"GET /file HTTP/1.0\r\n\r\n")
        until(lambda: answer.readline() == b"\r\n")

        node.destroy()

        assert len(answer.read()) == size
    assert any("SIGQUIT" in line for line in node.lines)

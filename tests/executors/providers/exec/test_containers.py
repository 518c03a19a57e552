"""What only a container has: another user, another shell, its own network, a remote engine."""

import io
import os
import shutil
import socket
import subprocess
import tarfile
from contextlib import contextmanager
from functools import partial

import pytest

from cluster_reconciler import DockerProvider
from cluster_reconciler.executors.inside import Connect, VisitFailed
from cluster_reconciler.executors.providers.docker.scripts import exec as exec_scripts
from tests.executors.providers.exec.conftest import Node, trial_of
from tests.kits.docker import engines
from tests.kits.docker.engines import IMAGE, root_files
from tests.kits.docker.servers import own_sshd
from tests.kits.exec_streams import all_of, is_gone, read_until, send_all
from tests.kits.ports import free_port
from tests.kits.waiting import until


@pytest.fixture
def container(engine, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))

    @contextmanager
    def started(env=None, **settings):
        defaults = {"host": engine.host, "image": IMAGE, "network": "none"}
        with trial_of(partial(DockerProvider, **defaults | settings)) as trial:
            yield Node(trial, env=env or {})

    return started


def does_all(node, folder):
    data = os.urandom(3_000_000)
    with node.start("cat") as visit:
        sender = send_all(visit, data)
        assert all_of(visit) == data
        sender.join()
    with node.start("echo $$; exec sleep 900") as visit:
        pid = read_until(visit, b"\n")
    until(lambda: is_gone(node, pid))
    (folder / "d").mkdir()
    (folder / "d/f").write_bytes(data)
    node.put(folder / "d", ".")
    node.put(folder / "d", ".")
    node.sh("echo more >>d/f")
    node.get("d/f", folder)
    assert (folder / "f").read_bytes() == data + b"more\n"


@pytest.mark.server
@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_container_exec_and_cp_work_with_dash_or_bash_as_a_non_root_user(
    container, engine, shell, tmp_path
):
    image = engine.add_image(f"localhost/{shell}:test", root_files(shell))
    with container({"a.b": "odd"}, image=image, user="1234:1234") as node:
        assert b"a.b=odd\n" in node.run("env")[0]
        assert node.run("printf", "%s|", "env", "a b")[0] == b"env|a b|"
        assert node.sh("id -u") == "1234\n"
        does_all(node, tmp_path)


@pytest.mark.server
def test_container_cp_with_gnu_tar_handles_odd_names_and_reports_unreadable_files(
    container, engine, tmp_path
):
    files = io.BytesIO()
    with tarfile.open(fileobj=files, mode="w") as image:
        for shell in ("tar", "dash"):  # The first brings tar's libraries, and tar as /bin/sh.
            with tarfile.open(fileobj=io.BytesIO(root_files(shell))) as source:
                for member in source:
                    if shell == "tar":
                        member.name = {"bin/sh": "bin/tar", "bin/tar": "bin/busybox-tar"}.get(
                            member.name, member.name
                        )
                    if member.name not in image.getnames():
                        image.addfile(
                            member, source.extractfile(member) if member.isreg() else None
                        )
    with container(
        image=engine.add_image("localhost/gnu:test", files.getvalue()), user="9"
    ) as node:
        assert "GNU" in node.sh("tar --version")
        does_all(node, tmp_path)
        node.sh(r"echo odd >'-a\nb'; echo >d/closed; chmod 0 d/closed")

        node.get(r"-a\nb", tmp_path)

        assert (tmp_path / r"-a\nb").read_text() == "odd\n"
        with pytest.raises(VisitFailed, match=r"closed: .*Permission denied"):
            node.get("d", tmp_path)


@pytest.mark.server
def test_exec_and_cp_work_with_a_docker_engine_over_ssh(container, engine, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with own_sshd(tmp_path), container(host=f"ssh://box{engine.socket}") as node:
        does_all(node, tmp_path)


@pytest.mark.server
def test_exec_and_cp_work_with_a_docker_engine_over_tls(container, tmp_path, monkeypatch):
    key, certificate, port = tmp_path / "key.pem", tmp_path / "cert.pem", free_port()
    new = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=x -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*new.split(), "-keyout", key, "-out", certificate], check=True)
    shutil.copy(certificate, tmp_path / "ca.pem")
    tls = [
        "--tlsverify",
        f"--tlscacert={certificate}",
        f"--tlscert={certificate}",
        f"--tlskey={key}",
    ]
    plain, host = engines._command, f"tcp://127.0.0.1:{port}"
    monkeypatch.setattr(engines, "_command", lambda *given: [*plain(*given), *tls, "-H", host])
    with engines.own_engine():
        monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
        monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path))
        with container(host=host) as node:
            does_all(node, tmp_path)


@pytest.mark.process
def test_the_container_port_relay_script_forwards_data_and_end_of_input():
    with socket.create_server(("127.0.0.1", 0)) as server:
        job = ["/bin/sh", "-c", exec_scripts.connect_port_script(server.getsockname()[1])]
        with subprocess.Popen(job, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as relay:
            relay.stdin.write(b"\0asked")
            relay.stdin.close()
            with server.accept()[0] as served, served.makefile("rb") as file:
                served.sendall(file.read().upper())

            assert relay.stdout.read() == b"\0ASKED"


@pytest.mark.server
def test_container_port_forwarding_uses_nc_or_bash_and_fails_if_neither_exists(container, engine):
    image = engine.add_image("localhost/bash:test", root_files("bash"))
    serve = "echo page >index.html; exec httpd -f -p 127.0.0.1:8000"

    def page():
        with node.open(Connect(8000)) as visit:
            visit.send(b"GET / HTTP/1.0\r\n\r\n")
            return all_of(visit)

    with container(image=image) as node, node.start(serve):
        until(lambda: ":1F40" in node.sh("cat /proc/net/tcp"))
        assert page().endswith(b"page\n")
        node.sh("rm /bin/nc; ln -s sh /bin/bash")
        assert page().endswith(b"page\n")
        node.sh("rm /bin/bash")
        with pytest.raises(VisitFailed, match="the image has no python3, bash or nc"):
            page()


@pytest.mark.server
def test_cp_works_on_a_stopped_container_but_exec_fails(container, engine, tmp_path):
    with container() as node:
        node.sh("echo result >model")
        engine.api.kill(node.lease.facts.lease_id)

        node.get("model", tmp_path)

        assert (tmp_path / "model").read_text() == "result\n"
        with pytest.raises(VisitFailed, match="the node's container has stopped"):
            node.sh("true")

"""What only a container has: another user, another shell, its own network, a remote engine."""

import os
from contextlib import contextmanager
from functools import partial

import pytest

from cluster_reconciler import DockerProvider
from cluster_reconciler.executors.inside import Connect, VisitFailed
from tests.docker_engine.engines import IMAGE, root_files, until
from tests.visits.conftest import Node, trial_of
from tests.visits.test_visits import STUBBORN, all_of, is_gone, read_until, send_all

pytestmark = pytest.mark.proof


@pytest.fixture
def container(engine, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))

    @contextmanager
    def started(**settings):
        defaults = {"host": engine.host, "image": IMAGE, "network": "none"}
        with trial_of(partial(DockerProvider, **defaults | settings)) as trial:
            yield Node(trial)

    return started


def does_all(node, folder):
    data = os.urandom(3_000_000)
    with node.start("cat") as visit:
        sender = send_all(visit, data)
        assert all_of(visit) == data
        sender.join()
    with node.start(f"{STUBBORN}; echo $$; exec sleep 900") as visit:
        pid = read_until(visit, b"\n")
    until(lambda: is_gone(node, pid))
    (folder / "d").mkdir()
    (folder / "d/f").write_bytes(data)
    node.put(folder / "d", ".")
    node.put(folder / "d", ".")
    node.sh("echo more >>d/f")
    node.get("d/f", folder)
    assert (folder / "f").read_bytes() == data + b"more\n"


@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_any_shell_of_an_image_serves_any_user(container, engine, shell, tmp_path):
    image = engine.add_image(f"localhost/{shell}:test", root_files(shell))
    with container(image=image, user="1234:1234") as node:
        assert node.sh("id -u") == "1234\n"
        does_all(node, tmp_path)


def test_a_port_on_the_containers_own_loopback_is_reached_by_what_the_image_has(container, engine):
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
        with pytest.raises(VisitFailed, match="its image has no python3, bash or nc"):
            page()


def test_files_come_out_of_a_container_that_has_stopped(container, engine, tmp_path):
    with container() as node:
        node.sh("echo result >model")
        engine.api.kill(node.lease.facts.lease_id)

        node.get("model", tmp_path)

        assert (tmp_path / "model").read_text() == "result\n"
        with pytest.raises(VisitFailed, match="its container has stopped"):
            node.sh("true")

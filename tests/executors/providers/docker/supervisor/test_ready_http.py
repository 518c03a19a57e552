"""`ready.http` in an image without curl and Python, with the server on the container's loopback."""

import threading

import pytest

from cluster_reconciler import ReadyCheck
from tests.kits.docker.docker_kit import Node, seconds
from tests.kits.docker.engines import root_files
from tests.kits.waiting import until

pytestmark = pytest.mark.server

SERVE = "mkdir /www; httpd -v -f -p 127.0.0.1:8000 -h /www 2>&1"
URL = "http://localhost:8000/health"


@pytest.mark.parametrize("program", ["nc", "bash"])
def test_a_container_is_ready_while_its_server_is_healthy(make, engine, program):
    # Given a server that has no page for the check yet, and no network but its loopback
    files = root_files(programs=("bash",) * (program == "bash"))
    provider = make(network="none", image=engine.add_image(f"localhost/{program}:http", files))
    ready = ReadyCheck(http=URL, every=seconds(0.1), failures=2)
    node = Node(provider, SERVE, ready=ready).start()
    until(lambda: any("404" in line for line in node.lines))
    assert not node.has_joined()

    # When the page is there, then the node is ready
    engine.api.exec_start(engine.api.exec_create(node.name, "touch /www/health"))
    node.ready()

    # When it is gone, then the node has failed
    engine.api.exec_start(engine.api.exec_create(node.name, "rm /www/health"))
    assert node.reason().startswith("its check failed 2 times: `ready.http`: 404 Not Found")


@pytest.mark.parametrize(
    ("command", "fault"),
    [
        ("exec sleep 1000", "connection refused"),
        (f"{SERVE} & sleep 0.2; killall -STOP httpd; wait", "no answer"),
    ],
    ids=["no server", "a server that hangs"],
)
def test_ready_http_timeout_in_a_container_reports_the_last_connection_error(make, command, fault):
    ready = ReadyCheck(http=URL, timeout=seconds(1.5), check_time=seconds(0.4))

    node = Node(make(network="none"), command, ready=ready).start()

    assert f"was not ready within 1.5 s: `ready.http`: {fault}" in node.reason()
    until(lambda: not any(thread.name == "ready-http" for thread in threading.enumerate()))

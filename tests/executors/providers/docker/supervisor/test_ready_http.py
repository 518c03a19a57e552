"""`ready.http` in an image without curl and Python, with the server on the container's loopback."""

import threading

import pytest

from cluster_reconciler import ReadyCheck
from cluster_reconciler.executors.providers.docker.supervisor import session
from tests.kits.clocks import SteppedClock
from tests.kits.docker.docker_kit import Node, seconds
from tests.kits.docker.engines import root_files
from tests.kits.waiting import NEVER, NEVER_S, until

pytestmark = pytest.mark.server

SERVE = "mkdir /www; httpd -v -f -p 127.0.0.1:8000 -h /www 2>&1"
UNTIL_LISTENING = "until netstat -ltn | grep -q :8000; do sleep 0.02; done"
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
        (f"{SERVE} & {UNTIL_LISTENING}; killall -STOP httpd; wait", "no answer"),
    ],
    ids=["no server", "a server that hangs"],
)
def test_http_readiness_check_timeout_in_a_container_reports_the_last_connection_error(
    make, command, fault, monkeypatch
):
    clock, check, results = SteppedClock(), session.ContainerSession._run_ready_check, []

    def check_and_time_out(*arguments):
        """Let the timeout pass during the check that follows the expected error."""
        if results and fault in results[-1]:
            clock.advance(NEVER_S)
        results.append(check(*arguments))
        return results[-1]

    monkeypatch.setattr(session, "monotonic", clock.monotonic)
    monkeypatch.setattr(session.ContainerSession, "_run_ready_check", check_and_time_out)
    ready = ReadyCheck(http=URL, timeout=NEVER, check_time=seconds(0.4))

    node = Node(make(network="none"), command, ready=ready).start()

    assert f"was not ready within 3600 s: `ready.http`: {fault}" in node.reason()
    until(lambda: not any(thread.name == "ready-http" for thread in threading.enumerate()))

"""A trial ends only with a passed check, and `apply` waits for the last one."""

import json
import sys

import pytest

from cluster_reconciler import NotReady, connect
from tests.kits.control.real_providers import provider
from tests.kits.ports import free_port
from tests.kits.waiting import until

__all__ = ["provider"]

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

SERVER = """
import http.server, os, time

class Handler(http.server.BaseHTTPRequestHandler):
    first = None

    def do_GET(self):
        Handler.first = Handler.first or time.monotonic()
        fault = os.environ["VERSION"] if time.monotonic() > Handler.first + 1.5 else ""
        time.sleep(300 if fault == "hangs" else 0)
        self.send_response(500 if fault == "fails" else 200)
        self.end_headers()

port = int(os.environ["CLUSTER_RECONCILER_PORT"])
http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()
"""
# Version "broken" passes its first check, and then only once the file `fixed` exists.
CHECK = 'test "$VERSION" != broken || test -e fixed || mkdir checked 2>/dev/null'


def write(user, version, keys, *, count=2, command="exec sleep 300"):
    (user.folder / "cluster.toml").write_text(
        f'name = "api"\n[groups.w]\ncount = {count}\ncommand = {json.dumps(command)}\n'
        f'env.VERSION = "{version}"\n{keys}\n' + "slots = 2\n" * ("providers.ssh" in keys)
    )


def restarts(user):
    return [node["restarts"] for node in user.json("status")["nodes"]]


def warnings(user):
    return user.json("status")["warnings"]


@pytest.fixture
def write_server(user):
    (user.folder / "server.py").write_text(SERVER)
    command = f"exec {sys.executable} {user.folder}/server.py"
    ready = f'ready.http = "http://localhost:{free_port(2)}/"\nready.port_step = 1\n'
    return lambda version, keys="": write(user, version, ready + keys, command=command)


def test_a_version_that_begins_to_answer_500_stays_on_the_first_replica(user, write_server):
    # Given a service that is checked only when it starts
    write_server("good")
    user("up -d")

    # When a version is applied that breaks soon after its first check
    write_server("fails")
    user("apply -y --no-wait")

    # Then the update waits at the first replica, and says why, for how long, and what to do
    [warning] = until(lambda: warnings(user))
    assert "check of w-0 does not pass" in warning and "500" in warning
    assert "fails for 5m (ready.timeout)" in warning and "undo the edit and run `apply`" in warning
    assert warning in " ".join(user("apply -y --timeout 1s", 4).split())
    assert restarts(user) == [1, 0]

    # And that way out works
    write_server("good")
    user("apply -y")
    assert (restarts(user), warnings(user)) == ([2, 0], [])


def test_apply_fails_once_a_version_has_hung_for_its_ready_timeout(user, write_server):
    write_server("good")
    user("up -d")

    write_server("hangs", 'ready.check_time = "1s"\nready.timeout = "4s"')
    said = " ".join(user("apply -y", 4).split())

    assert "stays on trial until the check passes" in said and "its check failed for 4 s" in said
    assert restarts(user)[1] == 0


def test_a_healthy_update_does_not_wait_for_the_next_regular_check(user, write_server):
    write_server("good", 'ready.every = "1h"')
    user("up -d")

    write_server("better", 'ready.every = "1h"')
    said = user("apply -y")

    assert "waiting for the trial of w-1" in said
    assert (restarts(user), user.json("status")["on_trial"]) == ([1, 1], [])


@pytest.mark.parametrize("flags", ["", "--timeout 1h"])
def test_apply_fails_when_the_only_node_crashes_after_three_seconds(user, flags):
    write(user, "good", "", count=1)
    user("up -d")

    write(user, "crashes", "", count=1, command="sleep 3; exit 3")

    assert "w-0 failed during its trial" in user(f"apply -y {flags}", 4)


def test_apply_notices_a_crash_that_precedes_its_first_poll(user):
    # Given a version that crashes once, before anybody waits for it
    write(user, "good", "", count=1)
    user("up -d")
    write(
        user, "crashes", "", count=1, command=f"mkdir {user.folder}/once && exec sleep 2; sleep 300"
    )
    run = connect()
    news = run.news()
    run.apply("cluster.toml", wait=False)
    until(lambda: restarts(user) == [2] and user.json("status")["converged"])

    # When the wait begins, then it fails
    with pytest.raises(NotReady, match="w-0 failed during its trial"):
        run.wait_after(news, None, until_healthy=True)


@pytest.mark.server
@pytest.mark.parametrize("provider", ["process", "ssh", "docker"], indirect=True)
def test_a_trial_that_is_taken_over_ends_only_with_a_passed_check(user, provider):
    # Given a replica on trial, whose version passes only its first check
    keys = f'ready.command = {json.dumps(CHECK)}\nstop_time = "1s"\n{provider}'
    write(user, "good", keys)
    user("up -d")
    write(user, "broken", keys)
    user("apply -y --no-wait")
    until(lambda: user.json("status")["on_trial"] == ["w-0"])

    # When the reconciler is replaced
    user.kill()
    user("up -d --no-wait")

    # Then the check is still run, and holds the update
    until(lambda: any("w-0 stays on trial" in text for text in warnings(user)))
    assert restarts(user) == [1, 0]

    # When the check passes, then the update goes on
    user("exec w-0 -- touch fixed")
    until(lambda: restarts(user) == [1, 1], lambda: user("status"))
    user("down")

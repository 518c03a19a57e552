"""`examples/haproxy.toml` with the real HAProxy.  `tests.proofs.serving` measures its times."""

import json
import os
import signal
import socket
import stat
import subprocess
import sys
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.documents import blocks, shell
from tests.kits.metrics_kit import program
from tests.kits.ports import free_port
from tests.kits.proxy import (
    SERVER_START,
    Load,
    ask,
    await_answers,
    example,
    haproxy_pid,
    on_ports,
    processes_of,
    server_pid,
)
from tests.kits.waiting import until

pytestmark = pytest.mark.server

BOTH = "api-0", "api-1"
PATIENT = {'check_time = "2s"': 'check_time = "1m"', "timeout check 1s": "timeout check 1m"}
"""Keeps a busy machine from failing the checks of a healthy server."""


@pytest.fixture
def port(monkeypatch):
    program("haproxy")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    return free_port(4)


def start(user, port, edits):
    Path("cluster.toml").write_text(example(port, edits))
    user("up -d")
    await_answers(port, *BOTH)


def node(user, name):
    return user.json(f"status -r balanced {name}")["nodes"][0]


def kill(find):
    """Kill the process that `find` returns, and wait for its successor."""
    os.kill(old := find(), signal.SIGKILL)
    until(lambda: find() != old, "a new process")


def test_the_first_request_after_up_is_answered_by_a_replica(user, port):
    # Given a proxy that is slow to learn of its replicas
    slow = {"    time.sleep(0.2)  #": "    time.sleep(2)  #"}
    Path("cluster.toml").write_text(example(port, slow))

    user("up -d")

    assert ask(port).text.startswith("version 1 from api-")
    user("down")


def test_the_proxy_of_an_empty_group_becomes_ready(user, port):
    Path("cluster.toml").write_text(example(port, {"count = 2": "count = 0"}))

    user("up -d")

    assert node(user, "proxy-0")["state"] == "running"
    user("down")


def test_no_request_fails_while_the_replicas_are_scaled_and_updated(user, port, tmp_path):
    # Given the guide's commands, and replicas that keep loading while a file exists
    program("curl")
    loading = tmp_path / "loading"
    loads = {SERVER_START: f"while test -e {loading}; do sleep 0.1; done\n{SERVER_START}"}
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/haproxy.toml").write_text(example(port, PATIENT | loads))
    up, change = (text for text in blocks("docs/guides/services.md", "bash") if "haproxy" in text)
    shown = shell(on_ports(up, port), no_proxy="127.0.0.1", API_KEY="secret of the shell")
    assert "version 1 from api-" in shown
    scale, update = change.split("\n", 1)
    await_answers(port, *BOTH)
    proxy = haproxy_pid(tmp_path)

    with Load(port) as load:
        # When a third replica loads slowly, then it gets requests once it has loaded
        loading.touch()
        user(f"{scale.removeprefix('cluster-reconciler')} --no-wait")
        until(lambda: node(user, "api-2")["service_address"])
        load.await_more()
        loading.unlink()
        await_answers(port, *BOTH, "api-2")

        # When `apply` removes that replica and updates the others, then the proxy follows
        shell(update)
        await_answers(port, *BOTH, version=2)

    # Then no request has failed, and the same HAProxy has served them all
    assert load.failures() == []
    assert haproxy_pid(tmp_path) == proxy
    # And the proxy has no secret of the shell, and nobody else can give it commands
    assert b"secret of the shell" not in read_proc(proxy, "environ")
    assert stat.S_IMODE(os.stat(f"/proc/{proxy}/cwd/admin.sock").st_mode) == 0o600
    user("down balanced")


def test_the_proxy_serves_without_a_reconciler_and_follows_the_next_one(user, port, tmp_path):
    # Given a state directory that is a link, and another run with a similar name
    state = Path(os.environ["XDG_STATE_HOME"])
    state.mkdir()
    (tmp_path / "disk").mkdir()
    (state / "cluster-reconciler").symlink_to(tmp_path / "disk")
    user.write("other/cluster.toml", top='name = "balanced-2"', count=1)
    user("up -d other/cluster.toml")
    start(user, port, PATIENT)

    # When the reconciler is dead and HAProxy crashes twice, then the proxy still has its list
    user.kill(name="balanced")
    for _ in range(2):
        kill(lambda: haproxy_pid(tmp_path))
        await_answers(port, *BOTH)

    # When the script that follows the status dies too, and the run is taken over and scaled
    with Load(port) as load:
        script = lambda: processes_of("proxy-0", tmp_path, "follow.py")
        kill(lambda: until(script)[0])
        load.await_more()
        user("up -d")
        user("scale api=3")
        await_answers(port, *BOTH, "api-2")

    # Then no request has failed
    assert load.failures() == []
    user("down")
    user("down balanced-2")


def test_the_proxy_starts_again_beside_a_broken_replica(user, port, tmp_path):
    # Given an update that has stalled at the first replica
    start(user, port, PATIENT)
    Path("cluster.toml").write_text(example(port, PATIENT | {"import signal": "import no"}))
    user("apply --yes --no-wait")
    until(lambda: node(user, "api-0")["exit_code"] == 1)

    # When HAProxy crashes, and when its whole node restarts, then the healthy replica answers
    kill(lambda: haproxy_pid(tmp_path))
    await_answers(port, "api-1")
    user("restart proxy --no-wait")
    until(lambda: (now := node(user, "proxy-0"))["restarts"] and now["state"] == "running")
    await_answers(port, "api-1")
    user("down")


def test_a_hung_replica_is_avoided_and_restarted(user, port, tmp_path):
    # Given two replicas that are busy with slow requests, and still answer others
    start(user, port, {'before_stop = "sleep 2"': 'stop_time = "1s"'})
    with ExitStack() as stack:
        for replica_port in port + 1, port + 2:
            slow = stack.enter_context(socket.create_connection(("127.0.0.1", replica_port)))
            slow.sendall(b"POST / HTTP/1.0\r\nContent-Length: 1\r\n\r\n")
        await_answers(port, *BOTH)

    # When one of them hangs
    os.kill(server_pid("api-0", tmp_path), signal.SIGSTOP)

    # Then HAProxy's own check takes it out, and the node's check restarts it
    until(lambda: f":{port + 1} is DOWN, reason: Layer7 timeout" in user("logs proxy"))
    until(lambda: node(user, "api-0")["restarts"])
    await_answers(port, *BOTH)
    user("down")


FAKE_NAMES = """
import socket, time
look_up = socket.getaddrinfo
def fake(host, port):
    if host == "slow":
        time.sleep(3600)
    return look_up({"gpu1": "127.0.0.9"}.get(host, host), port, flags=socket.AI_NUMERICHOST)
socket.getaddrinfo = fake
"""


class ScriptedProxy:
    """The command of the example's proxy, which gets its statuses from the test."""

    def __init__(self, folder, port):
        self.folder, self.port, self._reports = folder, port, 0

    def servers_after(self, reconciler, *replicas, run="running"):
        """Report each replica's state, address and perhaps attempt.  Return HAProxy's servers."""
        # A further replica with a new address shows when HAProxy has the whole report.
        self._reports += 1
        mark = f"127.0.1.{self._reports}:{self.port}"
        nodes = [
            {"node": f"api-{index}", "group": "api", "attempt": 1}
            | dict(zip(("state", "service_address", "attempt"), fields, strict=False))
            for index, fields in enumerate([*replicas, ("running", mark)])
        ]
        with (self.folder / "statuses").open("a") as file:
            print(json.dumps({"run": {"state": run, "pid": reconciler}, "nodes": nodes}), file=file)
        if run == "running":
            until(lambda: {name for name in self.servers() if "127.0.1." in name} == {mark})
        return self.servers() - {mark}

    def servers(self):
        with suppress(OSError), socket.socket(socket.AF_UNIX) as haproxy:
            haproxy.connect("admin.sock")
            haproxy.sendall(b"show servers state api\n")
            rows = [line.split() for line in haproxy.makefile().read().splitlines()[2:] if line]
            return {row[3] for row in rows if row[6] == "0"}
        return set()


@pytest.fixture
def scripted(port, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("statuses").touch()
    Path("bin").mkdir()
    Path("bin/cluster-reconciler").write_text('#!/bin/sh\n[ "$2" != --json ] || tail -f statuses\n')
    Path("bin/cluster-reconciler").chmod(0o755)
    shape = tomllib.loads(example(port, {'GROUP = "api"': f'{FAKE_NAMES}GROUP = "api"'}))
    variables = {
        "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
        "CLUSTER_RECONCILER_LEASE": f"{tmp_path}/providers/here",
        "CLUSTER_RECONCILER_PORT": str(port),
        "CLUSTER_RECONCILER_RUN_NAME": "balanced",
    }
    words = ["sh", "-c", shape["groups"]["proxy"]["command"]]
    with subprocess.Popen(words, env=variables, start_new_session=True) as process:
        yield ScriptedProxy(tmp_path, port + 1)
        os.killpg(process.pid, signal.SIGKILL)


def test_a_replica_stays_listed_only_while_the_reconciler_cannot_know_its_state(scripted):
    a, b, c, moved = (f"127.0.0.{number}:{scripted.port}" for number in range(2, 6))
    assert scripted.servers_after(1, ("running", a), ("running", b), ("running", c)) == {a, b, c}

    # A replica that is cut off stays, and one that is being stopped leaves.
    listed = scripted.servers_after(1, ("running", a), ("unreachable", b), ("starting", c))
    assert listed == {a, b}

    # During a takeover, a listed replica stays unless it has moved, and none is added.
    scripted.servers_after(None, run="unattended")
    assert scripted.servers_after(2, ("starting", None), ("restarting", None)) == {a, b}
    assert scripted.servers_after(2, ("starting", a), ("starting", moved), ("starting", c)) == {a}

    # Once the new reconciler has seen a replica run, `starting` again means that it is stopped.
    assert scripted.servers_after(2, ("running", a)) == {a}
    assert scripted.servers_after(2, ("starting", a)) == set()

    # A replica that waits for a new machine has left its address, even during a takeover.
    assert scripted.servers_after(2, ("running", a)) == {a}
    assert scripted.servers_after(3, ("restarting", None, 2)) == set()


def test_an_unusable_address_holds_up_no_other_replica(scripted):
    port = scripted.port
    bad = None, f"slow:{port}", f"unknown:{port}", f"127.0.0.2:{port}; disable frontend api"
    good = f"gpu1:{port}", f"[::1]:{port}"

    listed = scripted.servers_after(1, *(("running", address) for address in (*bad, *good)))

    assert listed == {f"127.0.0.9:{port}", f"::1:{port}"}

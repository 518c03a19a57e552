"""The manual's recipes for HAProxy and for `ssh`, with the real programs."""

import os
import re
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.kits.documents import blocks, read
from tests.kits.metrics_kit import program
from tests.kits.ports import free_port
from tests.kits.ssh.hosts import SSHD, lacks, new_key
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server

CLIENTS = 3


def shell(commands, **variables):
    """Run the commands, which must all succeed, and return their output."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-ec", commands],
        env={**os.environ, "PATH": path, **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def keep_asking(port, answers, stop):
    """Send one request after another, and repeat none.  A broken connection raises."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
        while not stop.is_set():
            connection.request("GET", "/")
            response = connection.getresponse()
            answers.append((response.status, response.read().decode()))


def test_no_request_fails_during_a_rolling_update_behind_haproxy(user, tmp_path):
    # Given the example and the guide's commands, on free ports
    program("haproxy")
    program("curl")
    port = free_port(3)

    def on_free_ports(text):
        return re.sub(r"\b1850(\d)\b", lambda found: str(port + int(found[1])), text)

    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/haproxy.toml").write_text(on_free_ports(read("examples/haproxy.toml")))
    _, start, update = map(on_free_ports, blocks("docs/guides/services.md", "bash"))
    assert "version 1 from api-" in shell(start, no_proxy="127.0.0.1")
    answers, stop = [], threading.Event()

    def from_both_replicas(version):
        return {(200, f"version {version} from api-{index}\n") for index in (0, 1)}

    # When clients keep asking while both replicas are replaced
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(keep_asking, port, answers, stop) for _ in range(CLIENTS)]
        try:
            until(lambda: from_both_replicas(1) <= set(answers), lambda: Counter(answers))
            shell(update)
            until(lambda: from_both_replicas(2) <= set(answers), lambda: Counter(answers))
        finally:
            stop.set()
            for client in clients:
                client.result()

    # Then each request got a whole answer from one of the two versions
    assert set(answers) == from_both_replicas(1) | from_both_replicas(2), Counter(answers)
    user("down balanced")


def test_ssh_reaches_the_named_node_through_exec(user, tmp_path):
    # Given two nodes, and a home with a key and the page's configuration
    program("ssh")
    if SSHD is None:
        lacks("sshd (openssh-server)")
    if os.getuid() == 0:
        os.makedirs("/run/sshd", exist_ok=True)
    (tmp_path / "cluster.toml").write_text(
        'name = "train"\n[groups.worker]\ncount = 2\n'
        'command = "echo $CLUSTER_RECONCILER_NODE >name; exec sleep 300"\n'
    )
    user("up -d")
    page, home = "docs/reference/exec.md", tmp_path / "home"
    (home / ".ssh").mkdir(parents=True)
    new_key(home / ".ssh/id_ed25519")
    [config] = blocks(page, "sshconfig")
    (home / ".ssh/config").write_text(config)
    [commands] = [text for text in blocks(page, "bash") if "ssh-keygen" in text]
    # ssh ignores HOME, and would read the files of whoever runs the tests.
    own_files = "-F ~/.ssh/config -i ~/.ssh/id_ed25519 -o IdentityAgent=none -o BatchMode=yes"
    ssh = f'ssh() {{ command ssh {own_files} "$@"; }}\n'

    # When the page's commands run
    listing = shell(ssh + commands, HOME=str(home))

    # Then they list a node's folder, and each name leads to its own node
    assert {"authorized_keys", "host_key", "name"} <= set(listing.split())
    ask = "for node in worker-0 worker-1; do ssh $node 'cat \"$NODE_FOLDER/name\"'; done"
    assert shell(ssh + ask, HOME=str(home)).split() == ["worker-0", "worker-1"]
    user("down")

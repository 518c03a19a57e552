"""A service on two SSH hosts that serves a model from its `inputs`."""

from pathlib import Path

import pytest

from tests.kits.ssh.hosts import QUICK, Lab

SHAPE = """
[groups.api]
count = 2
setup = "cp model.pt loaded"
command = '''echo "$(cat loaded) $M" >serves; echo $$ >pid
grep -q broken loaded && exit 1; echo up; exec sleep 300'''
ready.output = "up"
env.M = "plain-env:MODE"
inputs = { "model.pt" = "model.pt" }
provider = "ssh"

[providers.ssh]
hosts = ["h0", "h1"]
slots = 2
ssh_config = "lab/config"
state_dir = "~/n"
"""


@pytest.fixture
def api(user, monkeypatch):
    """Two replicas that serve "old fast", and have a file of their own."""
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    monkeypatch.setenv("MODE", "fast")
    Path("model.pt").write_text("old")
    Path("cluster.toml").write_text(SHAPE)
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        lab.host()
        user("up -d --trace trace.jsonl")
        for node in "api-0", "api-1":
            user(f"exec {node} -- touch cache")
        yield
        user("down")


def served(user, *nodes):
    return [read(user, node, "serves") for node in nodes or ("api-0", "api-1")]


def read(user, node, file):
    return user(f"exec {node} -- cat {file}").strip()


def pids(user):
    return [read(user, node, "pid") for node in ("api-0", "api-1")]

"""A background run goes on with the ssh-agent of whoever asks it next."""

import json
import os
import signal
import subprocess
import sys

import pytest

from cluster_reconciler import connect
from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.executors.providers.remote.agent import link
from tests.kits.ssh.agents import agent_with
from tests.kits.ssh.hosts import new_key
from tests.kits.ssh.ssh_kit import assert_clean, await_commands, restarts, states, workers
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


FILE = """name = "train"
[providers.ssh]
hosts = ["h0"]
ssh_config = "config"
[groups.w]
provider = "ssh"
command = "exec sleep 1000"
"""


@pytest.fixture
def key(lab):
    """Only an agent can give it to `ssh`."""
    lab.host()
    return lab.key.rename(lab.folder / "elsewhere")


@pytest.fixture
def typed(lab):
    def typed(*words, agent=None):
        done = subprocess.run(
            [sys.executable, "-m", "cluster_reconciler", *words], cwd=lab.folder, text=True,
            env={**os.environ, "SSH_AUTH_SOCK": agent.path if agent else ""}, input="",
            capture_output=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (lab.folder / "cluster.toml").write_text(FILE)
    yield typed
    for run in json.loads(typed("ps", "--json"))["runs"]:
        if run["pid"]:
            os.kill(run["pid"], signal.SIGKILL)


def warnings():
    return " ".join(connect("train").status(details=False).warnings)


@pytest.mark.parametrize("verb", [["status", "-r", "train"], ["down"], *proofs(["up", "-d"])])
def test_a_background_run_whose_ssh_agent_died_uses_the_agent_of_the_next_cli_command(
    lab, key, typed, verb
):
    with agent_with(key) as old:
        typed("up", "-d", agent=old)
    [host] = lab.hosts
    await_commands([host], [1])
    node = host.processes("sleep")
    host.hang_up()
    until(lambda: f"the ssh-agent at {old.path} has ended" in warnings(), "it is named")
    assert "run `status -r train` in a shell whose agent has the key" in warnings()

    with agent_with(key) as new:
        typed(*verb, agent=new)

        if "down" not in verb:
            until(lambda: not warnings(), "it has logged in")
            assert host.processes("sleep") == node
            typed("down")
    assert_clean([host])


def test_a_failed_login_is_retried_immediately_when_the_run_is_given_a_new_ssh_agent(
    lab, key, start, monkeypatch, tmp_path
):
    monkeypatch.setattr(link, "FIRST_PAUSE_S", 600)
    monkeypatch.setattr(link, "PAUSE_MAX_S", 600)
    (folder := tmp_path / "run").mkdir()
    ssh_agents.accept_shared_agents(folder, lambda: "`status`")
    new_key(tmp_path / "other")
    with agent_with(key) as old, agent_with(tmp_path / "other") as wrong, agent_with(key) as new:
        monkeypatch.setenv("SSH_AUTH_SOCK", old.path)
        cluster = start(workers(1))
        cluster.wait_converged(DEADLINE_S)
        old.end()
        lab.hosts[0].hang_up()
        until(lambda: states(cluster) == ["unreachable"], "it is noticed")

        monkeypatch.setenv("SSH_AUTH_SOCK", wrong.path)
        until(lambda: "has ended" in str(cluster.status().warnings), "it is refused")
        (folder / "ssh-agent").symlink_to(new.path)

        until(lambda: states(cluster) == ["running"], "it has logged in")
        assert restarts(cluster) == 0


def test_a_run_keeps_its_working_ssh_agent_when_a_later_cli_call_has_a_dead_or_missing_agent(
    lab, monkeypatch, tmp_path
):
    with agent_with(lab.key) as good, agent_with(lab.key) as killed:
        killed.process.kill()  # Its socket stays.
        killed.process.wait()
        for path in (good.path, killed.path, "", "/nowhere"):
            monkeypatch.setenv("SSH_AUTH_SOCK", path)
            ssh_agents.share_agent(tmp_path)

        assert os.readlink(tmp_path / "ssh-agent") == good.path

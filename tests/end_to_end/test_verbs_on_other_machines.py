"""The verbs on nodes behind a real sshd, and in a real Docker engine."""

import shutil

import pytest

from cluster_reconciler.actors.control.run_dir.folder import runs_dir
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = pytest.mark.proof


def lose_and_find(user, settings, machines, other_terminal=lambda: None):
    user.write(more=f'provider = "far"\n[providers.far]\n{settings}')
    user("up -d")
    assert all(node["host"] for node in user.json("status")["nodes"])
    user.kill()
    assert "2 kept" in user("up -d")
    assert user("logs w-0") == "up a\n"
    user.kill()
    assert user.json("gc -y")["machines"] == []

    shutil.rmtree(runs_dir())
    user.write(top='name = "next"', more=f'provider = "far"\n[providers.far]\n{settings}')
    assert [one["removed"] for one in user.json("gc cluster.toml -y")["machines"]] == [True] * 2
    until(lambda: not machines())

    user("up -d")
    user.kill()
    (user.folder / "cluster.toml").unlink()
    assert machines()
    other_terminal()
    user("down")
    assert not machines()


def test_on_an_ssh_host(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    settings = (
        'kind = "ssh"\nhosts = ["h0"]\nslots = 2\nssh_config = "lab/config"\nstate_dir = "~/n"'
    )
    with Lab(user.folder / "lab", QUICK) as lab:
        host = lab.host()
        lose_and_find(user, settings, lambda: host.processes("sleep"))


@pytest.mark.slow
def test_down_reads_the_last_lines_from_an_ssh_host(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    settings = 'kind = "ssh"\nhosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'
    command = "trap 'echo last; exit' TERM; echo up; while true; do sleep 1 & wait; done"
    user.write(count=1, command=command, more=f'provider = "far"\n[providers.far]\n{settings}')
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        user("up -d")
        user.kill()

        user("down")

        assert user("logs w-0") == "up\nlast\n"


def test_in_docker_also_from_a_terminal_with_another_engine(user, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
    monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
    with own_engine() as engine:
        monkeypatch.setenv("DOCKER_HOST", engine.host)
        lose_and_find(
            user,
            f'kind = "docker"\nimage = "{IMAGE}"\nnetwork = "host"',
            engine.containers,
            lambda: monkeypatch.setenv("DOCKER_HOST", f"unix://{user.folder}/none"),
        )

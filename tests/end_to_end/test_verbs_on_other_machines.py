"""The verbs on nodes behind a real sshd, and in a real Docker engine."""

import shutil
from collections.abc import Callable
from typing import NamedTuple

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import runs_dir
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = pytest.mark.server


class Site(NamedTuple):
    keys: str
    """The end of a group's table, and the table of its provider."""
    machines: Callable[[], list]


@pytest.fixture
def ssh(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    table = 'kind = "ssh"\nhosts = ["h0"]\nslots = 2\nssh_config = "lab/config"\nstate_dir = "~/n"'
    with Lab(user.folder / "lab", QUICK) as lab:
        host = lab.host()
        yield Site(f'provider = "far"\n[providers.far]\n{table}', lambda: host.processes("sleep"))


@pytest.fixture(scope="module")
def engine():
    with own_engine() as engine:
        yield engine


@pytest.fixture
def docker(user, engine, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
    monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
    monkeypatch.setenv("DOCKER_HOST", engine.host)
    table = f'kind = "docker"\nimage = "{IMAGE}"\nnetwork = "host"'
    return Site(f'provider = "far"\n[providers.far]\n{table}', engine.containers)


@pytest.fixture(params=["ssh", "docker"])
def site(request, user):
    """Start two nodes, and kill their reconciler."""
    site = request.getfixturevalue(request.param)
    user.write(more=site.keys)
    user("up -d")
    user.kill()
    until(site.machines)
    return site


def test_a_new_reconciler_keeps_the_running_remote_nodes_and_their_logs(user, site):
    assert "2 kept" in user("up -d")

    assert all(node["host"] for node in user.json("status")["nodes"])
    assert user("logs w-0") == "up a\n"
    user("down")


def test_gc_removes_remote_nodes_only_once_the_state_of_their_run_is_lost(user, site):
    assert user.json("gc -y")["machines"] == []

    shutil.rmtree(runs_dir())
    user.write(top='name = "next"', more=site.keys)
    machines = user.json("gc cluster.toml -y")["machines"]

    assert [machine["removed"] for machine in machines] == [True] * 2
    until(lambda: not site.machines())


def test_down_command_works_after_the_shape_file_is_deleted_and_the_docker_host_env_var_changes(
    user, site, monkeypatch
):
    (user.folder / "cluster.toml").unlink()
    monkeypatch.setenv("DOCKER_HOST", f"unix://{user.folder}/none")

    user("down")

    assert not site.machines()


def test_down_command_without_a_reconciler_saves_the_last_log_lines_from_an_ssh_host(user, ssh):
    command = "trap 'echo last; exit' TERM; echo up; while true; do sleep 1 & wait; done"
    user.write(count=1, command=command, more=ssh.keys)
    user("up -d")
    user.kill()

    user("down")

    assert user("logs w-0") == "up\nlast\n"

"""The keys of an ssh provider reach a host with a real sshd."""

import pytest

from tests.kits.cli.process_kit import up
from tests.kits.ssh.hosts import Lab

pytestmark = pytest.mark.server


__all__ = ["up"]

FILE = """
[providers.lab]
kind = "ssh"
hosts = ["h0"]
slots = 2
copy = "./app"
ssh_config = "lab/config"
state_dir = "~/nodes"
lost_after = "1m"

[groups.w]
count = 2
provider = "lab"
command = "cat word && pwd && exec sleep 600"
ready.output = "/lab/h0/nodes/"
"""


def test_ssh_nodes_run_in_a_copy_of_the_project_folder(up, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/word").write_text("copied\n")
    (tmp_path / "cluster.toml").write_text(FILE)
    with Lab(tmp_path / "lab") as lab:
        host = lab.host()
        done = up("--once", "--logs", "--timeout", "40s", HOME=str(tmp_path), SSH_AUTH_SOCK="")
        assert done.wait() == 0, done.errors
        assert done.errors.count("| copied") == 2
        assert host.processes("sleep") == []


def test_the_ssh_example_runs_on_two_hosts(up, tmp_path, repository):
    with Lab(tmp_path / ".ssh") as lab:
        for name in ("gpu1", "gpu2"):
            lab.configure(f"Host {name}\n HostName 127.0.0.1\n Port {lab.host().port}")
        example = str(repository / "examples/ssh.toml")
        done = up(example, "--once", "--logs", HOME=str(tmp_path), SSH_AUTH_SOCK="")
        assert done.wait() == 0, done.errors
        assert "worker-0 runs on" in done.errors and "worker-1 runs on" in done.errors


def test_overlapping_trials_on_two_hosts_are_not_said_to_share_their_workdir(up, tmp_path):
    meet = f"cd {tmp_path}; touch $lr; until [ -e 1 -a -e 2 ]; do sleep 0.05; done"
    (tmp_path / "cluster.toml").write_text(
        "[providers.lab]\nkind = 'ssh'\nhosts = ['h0', 'h1']\n"
        "slots = 1\nssh_config = 'lab/config'\n"
        "[groups.t]\nprovider = 'lab'\nworkdir = '~'\nmatrix.lr = [1, 2]\noutputs = ['*.pt']\n"
        f"command = 'echo $lr > model.pt; {meet}'\n"
    )
    with Lab(tmp_path / "lab") as lab:
        lab.host()
        lab.host()

        done = up(HOME=str(tmp_path), SSH_AUTH_SOCK="")

        assert done.wait() == 0, done.errors
    [records] = (tmp_path / "outputs/.results").glob("*.jsonl")
    assert all(f'"workdir_host":"{host}"' in records.read_text() for host in ("h0", "h1"))
    assert "may come from another task" not in done.out + done.errors

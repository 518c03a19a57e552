"""`apply` and `--watch` add, change and remove the hosts of a run that is up."""

import subprocess
import sys

import pytest

from cluster_reconciler import connect
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.ssh_kit import assert_clean, await_commands
from tests.kits.waiting import until

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.server

SERVICE = "command = 'echo up; exec sleep 1000'\nready.output = 'up'"


def write(user, lab, hosts, count, group=SERVICE):
    (user.folder / "hosts").write_text(hosts)
    (user.folder / "cluster.toml").write_text(
        f"name = 'lab'\n[providers.ssh]\nhosts_file = 'hosts'\nssh_config = '{lab.config}'\n"
        f"[groups.w]\nprovider = 'ssh'\ncount = {count}\n{group}\n"
    )


def test_apply_command_adds_and_removes_ssh_hosts_without_restarting_unaffected_nodes(user, lab):
    hosts = [lab.host(), lab.host()]
    write(user, lab, "h0", 1)
    user("up -d")

    write(user, lab, "h0\nh1", 2)
    said = user("apply --yes")

    assert '~ providers.ssh.hosts: nothing -> "h1"' in said and "new start" not in said
    await_commands(hosts, [1, 1])
    stays = hosts[1].processes("sleep")

    write(user, lab, "h1 slots=2", 2)
    said = user("apply --yes")

    assert "1 kept, 1 replaced" in said and "~ w-0: stopped on h0, and replaced" in said
    assert [node.host for node in connect().status().nodes] == ["h1", "h1"]
    await_commands(hosts, [0, 2])
    assert {*stays} < {*hosts[1].processes("sleep")}
    assert_clean(hosts[:1])
    assert not connect().status().differences
    user.kill()
    (user.folder / "hosts").unlink()
    user("down")
    assert_clean(hosts)


def test_a_job_on_a_removed_ssh_host_resumes_on_another_host_with_its_outputs(user, lab):
    hosts = [lab.host(), lab.host()]
    (hosts[1].home / "end").touch()
    job = "command = 'basename ~ >> model; test -e ~/end || exec sleep 1000'"
    job += "\nrestart = 'never'\noutputs = ['model']"
    write(user, lab, "h0", 1, job)
    user("up -d")
    await_commands(hosts, [1, 0])

    write(user, lab, "h1", 1, job)
    user("apply --yes")
    user("wait")

    assert (user.folder / "outputs/w-0/model").read_text() == "h0\nh1\n"
    assert_clean(hosts)


def test_watch_mode_notices_an_edit_of_the_host_file(user, lab):
    hosts = [lab.host(), lab.host()]
    write(user, lab, "h0", 2)
    words = [sys.executable, "-m", "cluster_reconciler", "up", "--watch"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as up:
        try:
            await_commands(hosts, [1, 0])
            until(lambda: "a free place" in user("status"), "the other node waits")

            (user.folder / "hosts").write_text("h[0-1]\n")

            await_commands(hosts, [1, 1])
        finally:
            up.terminate()
    assert_clean(hosts)

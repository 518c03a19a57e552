"""Logins go as with `ssh`, and each failure names the host, the phase and what to do."""

import socket
import threading

import pytest

from cluster_reconciler import EventKind, StartFailed
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.remote.transport import ssh_target
from cluster_reconciler.executors.providers.remote.transport.host_names import (
    format_ssh_address,
    parse_host,
)
from cluster_reconciler.executors.providers.ssh import host_pool
from tests.kits.ports import free_port
from tests.kits.ssh.agents import agent_with
from tests.kits.ssh.hosts import new_key, run
from tests.kits.ssh.ssh_kit import await_commands, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, until

NO_NAME = "gpu..lab"
"""With its empty label, no name server is asked."""


def refusal(start, **settings):
    with pytest.raises(StartFailed) as raised:
        start(workers(1), **settings)
    return str(raised.value)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("gpu2.lab", SshAddress("gpu2.lab")),
        ("me@10.0.0.7:2222", SshAddress("10.0.0.7", 2222, "me")),
        ("me@corp@[fd00::7]:22", SshAddress("fd00::7", 22, "me@corp")),
    ],
)
def test_ssh_host_strings_round_trip_through_parse_and_format(text, address):
    assert (parse_host(text), format_ssh_address(address)) == (address, text)


@pytest.mark.server
def test_login_uses_the_users_ssh_files_and_tolerates_bad_entries_and_shell_banners(
    lab, start, tmp_path
):
    host, own = lab.host(), tmp_path / ".ssh"
    own.mkdir()
    lab.key.rename(own / "lab")
    run("ssh-keygen", "-H", "-f", lab.known_hosts)
    (own / "known_hosts").write_text("damaged\n" + lab.known_hosts.read_text())
    (own / "config").write_text(
        f"Host gpu\n HostName 127.0.0.1\n Port {host.port}\n IdentityFile ~/.ssh/gone\n"
        " IdentityFile ~/.ssh/lab\n RequestTTY force\n RemoteCommand tmux\n ControlMaster auto\n"
    )
    (host.home / ".bashrc").write_text("echo 7; echo '{}'; printf 'Welcome \\377'")

    assert start(workers(1), ["gpu"], ssh_config=None).wait_converged(DEADLINE_S).counts.ready == 1


@pytest.mark.server
@pytest.mark.parametrize("only", ["yes", "no"])
def test_login_finds_a_passphrase_protected_key_in_an_agent_with_many_keys(
    lab, start, monkeypatch, only
):
    lab.host()
    lab.configure(f"IdentitiesOnly {only}")
    others = [lab.folder / f"key{number}" for number in range(7)]
    assert all(map(new_key, others))
    with agent_with(*others, lab.key) as agent:
        monkeypatch.setenv("SSH_AUTH_SOCK", agent.path)
        run("ssh-keygen", "-p", "-a", "1", "-N", "a passphrase", "-f", lab.key)

        assert start(workers(1)).wait_converged(DEADLINE_S).counts.ready == 1


@pytest.mark.server
@pytest.mark.parametrize(
    "way",
    [
        "ProxyJump h0",
        "ProxyJump h0\nConnectTimeout 1m # a slow line",
        "ProxyCommand ssh -F {} -W $(echo %h):%p h0 2>/dev/null",
    ],
)
def test_login_goes_through_proxyjump_or_proxycommand(lab, start, way):
    jump, target = lab.host(), lab.host()
    lab.configure(way.format(lab.config))

    start(workers(1), ["h1"]).wait_converged(DEADLINE_S)

    assert (jump.logins(), len(jump.places()), len(target.places())) == (1, 0, 1)


@pytest.mark.server
def test_an_unknown_host_or_jump_host_key_suggests_the_ssh_command_to_run(lab, start):
    jump, _ = lab.host(), lab.host()
    lab.configure("ProxyJump h0")
    lab.known_hosts.unlink()

    said = refusal(start)

    assert "h0: host key: its key SHA256:" in said and "h1: host key: jump host h0: its key" in said
    assert f"not in known_hosts; run `ssh -F {lab.config} h0 true`" in said
    assert jump.logins() == 0


@pytest.mark.server
@pytest.mark.parametrize("file", ["none", "/dev/null"])
def test_disabling_the_known_hosts_file_does_not_disable_host_key_checking(lab, start, file):
    lab.host()
    lab.config.write_text(f"UserKnownHostsFile {file}\n{lab.config.read_text()}")

    assert "remove UserKnownHostsFile" in refusal(start)


@pytest.mark.server
def test_a_changed_host_key_is_refused(lab, start, tmp_path):
    lab.known_hosts.write_text(f"[127.0.0.1]:{lab.host().port} {new_key(tmp_path / 'old')}")

    assert "differs from the one in known_hosts" in refusal(start)


@pytest.mark.server
def test_a_refused_ssh_login_suggests_ssh_copy_id(lab, start):
    lab.host()
    lab.key.unlink()

    assert "h0: login: no key is accepted for" in (said := refusal(start)) and "ssh-copy-id" in said


@pytest.mark.server
def test_a_host_without_python_fails_with_advice_to_install_python(lab, start):
    lab.host()

    said = refusal(start, python="python9")

    assert "h0: Python: " in said and "python9: not found; install Python 3.8" in said


@pytest.mark.server
def test_an_unresolvable_host_name_fails_with_advice_to_check_the_spelling(start):
    assert f"name: {NO_NAME} is not found; check its spelling" in refusal(start, hosts=[NO_NAME])


@pytest.mark.server
def test_a_node_starts_on_a_working_ssh_host_although_other_hosts_refuse_connections_or_hang(
    clock, lab, start, monkeypatch
):
    monkeypatch.setattr(ssh_target, "LOGIN_S", 200)
    monkeypatch.setattr(host_pool, "NEXT_HOST_S", 0.1)
    lab.host(
        "AuthorizedKeysFile none\nAuthorizedKeysCommand /bin/sleep 100\nAuthorizedKeysCommandUser nobody"
    )
    lab.host()
    with socket.create_server(("127.0.0.1", 0)) as server:
        silent, closed = f"127.0.0.1:{server.getsockname()[1]}", f"127.0.0.1:{free_port()}"

        with start(workers(1), [silent, closed, "h0", "h1"]) as cluster:
            assert cluster.wait_converged(DEADLINE_S).nodes[0].details["host"] == "h1"

            assert "Connection refused" in first(
                cluster, EventKind.WARNING, f"{closed}: connection:"
            )
            clock.advance(ssh_target.LOGIN_S)
            assert "does not speak SSH (no answer within 200 s)" in first(
                cluster, EventKind.WARNING, silent
            )
            assert first(cluster, EventKind.WARNING, "h0").startswith("h0: login: no ")

    until(lambda: not any("links" in one.name for one in threading.enumerate()), "threads end")


@pytest.mark.server
def test_a_temporary_name_resolution_failure_restarts_no_node(lab, start, monkeypatch):
    monkeypatch.setattr(link, "PAUSE_MAX_S", 0.2)
    host, tries, settings = lab.host(), lab.folder / "tries", lab.config.read_text()
    cluster = start(workers(1))
    cluster.wait_converged(DEADLINE_S)
    await_commands([host], [1])
    tries.touch()
    lab.configure_first(f'Match exec "echo >>{tries}"\nHostName {NO_NAME}')

    host.hang_up()
    until(lambda: len(tries.read_text()) >= 12, "it has tried several times")
    lab.config.write_text(settings)

    assert first(cluster, EventKind.PROGRESS) == "h0 answers again"
    assert (len(host.processes("sleep")), restarts(cluster)) == (1, 0)


@pytest.mark.server
def test_quotes_and_comments_in_ssh_config_are_parsed_as_by_openssh(lab, start, tmp_path):
    right, wrong = lab.host("AcceptEnv A B"), lab.host()
    known = lab.known_hosts.rename(tmp_path / "known hosts")
    ours = (
        f'UserKnownHostsFile /none "{known}"\nIdentityFile "{lab.key.rename(tmp_path / "a key")}"'
    )
    old = f'SetEnv A="a b" B=c\nHost old # replaced by h0\n Port {wrong.port}'
    lab.config.write_text(f"{ours}\n{old}\n{lab.config.read_text()}")

    cluster = start(workers(1, "echo $HOME $A $B; sleep 1000"), ["h0"])

    assert first(cluster, EventKind.OUTPUT).endswith(f"{right.home} a b c")


@pytest.mark.server
@pytest.mark.parametrize(
    ("line", "said"),
    [("sh -c 'echo token expired >&2'", "token expired"), ("no-such %h", "not found")],
)
def test_the_warning_for_a_failed_proxy_command_includes_its_error_output(lab, start, line, said):
    lab.configure(f"ProxyCommand {line}")

    warning = first(start(workers(1), ["h0"]), EventKind.WARNING)

    assert "the host's ProxyCommand fails" in warning and said in warning


@pytest.mark.server
@pytest.mark.parametrize("stream", [1, 2])
def test_an_expired_account_is_reported_as_a_login_error_not_as_missing_python(lab, start, stream):
    lab.host(f"ForceCommand echo It has expired >&{stream}")

    assert "h0: login: It has expired; check" in refusal(start)


@pytest.mark.server
def test_unresponsive_ssh_hosts_block_neither_cluster_start_nor_close(start, monkeypatch):
    monkeypatch.setattr(host_pool, "SILENT_S", 0.1)
    monkeypatch.setattr(host_pool, "FIRST_HOST_S", 600)
    monkeypatch.setattr(ssh_target, "LOGIN_S", 600)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        start(workers(1), [f"127.0.0.1:{server.getsockname()[1]}"]) as cluster,
    ):
        until(lambda: "no answer yet" in str(cluster.status().nodes), "the wait shows")

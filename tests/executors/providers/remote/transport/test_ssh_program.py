"""`ssh` works for us without a question, leaves the user's things alone, and ends with us."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from cluster_reconciler import EventKind, StartFailed
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.node.machine import descendants, read_proc
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.remote.transport import ssh_program, ssh_target
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from tests.kits.ports import free_port
from tests.kits.ssh.configurations import lock, open_master, second_factor
from tests.kits.ssh.logins import PASSES, refusal, said_by
from tests.kits.ssh.ssh_kit import await_commands, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


def test_interactive_session_and_forwarding_options_in_ssh_config_are_ignored(lab, start):
    host, port, ran = lab.host(), free_port(), lab.folder / "ran"
    lab.configure_first(
        "RemoteCommand tmux\nRequestTTY force\nSessionType none\nStdinNull yes\nLogLevel DEBUG3\n"
        f"ForkAfterAuthentication yes\nPermitLocalCommand yes\nLocalCommand touch {ran}\n"
        f"LocalForward 127.0.0.1:{port} 127.0.0.1:{port}\nLogVerbose *\nVisualHostKey yes\n"
        f"ControlMaster yes\nControlPersist yes\nControlPath {lab.folder}/master"
    )

    start(workers(1)).wait_converged(DEADLINE_S)

    await_commands([host], [1])
    assert not ran.exists() and not (lab.folder / "master").exists()
    socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize("way", ["", "ProxyJump h0", "ProxyCommand ssh -F {} -W %h:%p h0"])
def test_ssh_login_never_runs_the_askpass_program(lab, monkeypatch, way):
    lab.host()
    lab.host()
    lab.configure(way.format(lab.config))
    lock(lab.key)
    (askpass := lab.folder / "askpass").write_text('#!/bin/sh\ntouch "$0.ran"\n')
    askpass.chmod(0o700)
    monkeypatch.setenv("SSH_ASKPASS", str(askpass))
    monkeypatch.setenv("SSH_ASKPASS_REQUIRE", "force")

    assert refusal(SshAddress("h1"), str(lab.config))
    assert not (lab.folder / "askpass.ran").exists()


def test_a_second_factor_prompt_is_reported_without_an_answer_or_another_login_attempt(lab):
    host = lab.pam_host(f"pam_exec.so expose_authtok /bin/touch {lab.folder}/answered")
    dialer = Dialer(SshAddress("h0"), str(lab.config), lambda: None)

    assert all("the host asks for a second factor" in said_by(dialer) for _ in range(3))

    assert not (lab.folder / "answered").exists()
    assert host.log.read_text().count("Postponed keyboard-interactive") == 1


def test_the_trust_first_key_setting_works_with_an_old_ssh_that_lacks_accept_new(lab, monkeypatch):
    lab.host()
    (old := lab.folder / "ssh").write_text(
        f'#!/bin/sh\ncase $* in *accept-new*) exit 255;; esac; exec {shutil.which("ssh")} "$@"\n'
    )
    old.chmod(0o700)
    monkeypatch.setenv("PATH", f"{lab.folder}:{os.environ['PATH']}")
    dialer = Dialer(SshAddress("h0", trust_first_key=True), str(lab.config), lambda: None)

    assert said_by(dialer) == "" and lab.host_key.startswith(dialer.host_key())


def test_a_run_reuses_the_users_control_master_and_leaves_the_master_running(lab, start):
    master = open_master(lab)

    with start(workers(1)) as cluster:
        cluster.wait_converged(DEADLINE_S)

    assert (master.poll(), lab.hosts[0].logins()) == (None, 1)


def test_no_node_restarts_when_the_shared_ssh_master_connection_dies_and_the_user_reopens_it(
    lab, start, monkeypatch
):
    monkeypatch.setattr(link, "PAUSE_MAX_S", 0.2)
    master, cluster = open_master(lab), start(workers(1))
    cluster.wait_converged(DEADLINE_S)

    master.terminate()
    assert "a second factor" in first(cluster, EventKind.WARNING, "login")
    lab.master(lab.hosts[0], "-i", lab.folder / "code")

    assert first(cluster, EventKind.PROGRESS) == "h0 answers again"
    assert restarts(cluster) == 0


@pytest.mark.parametrize("has_own_login", [True, False])
def test_if_the_ssh_master_connection_hangs_a_direct_login_is_tried_and_a_warning_follows_if_it_fails(
    lab, start, monkeypatch, has_own_login
):
    monkeypatch.setattr(ssh_program, "MASTER_S", 0.5)
    master = lab.master(second_factor(lab), "-i", lab.folder / "code")
    lab.configure_first(f"IdentityFile {lab.folder}/code" * has_own_login)
    master.send_signal(signal.SIGSTOP)

    cluster = start(workers(1))

    if has_own_login:
        cluster.wait_converged(DEADLINE_S)
    else:
        assert "ControlMaster of h0 does not answer; remove it" in first(cluster, EventKind.WARNING)
    assert master.poll() is None


def test_a_proxyjump_connection_error_names_the_unreachable_hop(lab):
    _, second, third = lab.host(), lab.host(), lab.host()
    lab.configure("ProxyJump h0,h1")

    def said():
        return refusal(SshAddress("h2"), str(lab.config)).removeprefix(PASSES)

    third.power_off()
    assert said().startswith(f"port {third.port} of 127.0.0.1 through h1: ")
    second.power_off()
    assert said().startswith(f"jump host h1: port {second.port} of 127.0.0.1 through")
    lab.hosts[0].power_off()
    assert said().startswith("jump host h0: port")


@pytest.mark.parametrize(
    "address", [SshAddress("-V"), SshAddress("h0 h1"), SshAddress("h0", user="$(true)")]
)
def test_ssh_host_and_user_names_with_options_or_shell_syntax_are_rejected(lab, address):
    assert "name; correct them" in refusal(address, str(lab.config))


def test_an_ssh_key_file_name_may_contain_quotes_percent_signs_and_backslashes(lab):
    host = lab.host()
    key = lab.key.rename(lab.folder / 'a "100%" \\key')

    assert refusal(SshAddress(host.name, key_file=str(key)), str(lab.config)) == ""


def test_a_proxyjump_cycle_is_rejected(lab, start):
    lab.host()
    lab.configure("ProxyJump other\nHost other\nHostName 127.0.0.1\nProxyJump h0")

    with pytest.raises(
        StartFailed, match="ProxyJump settings in the SSH configuration form a loop"
    ):
        start(workers(1))


def test_reading_ssh_config_times_out_when_a_match_exec_hangs(lab, monkeypatch):
    monkeypatch.setattr(ssh_target, "LOGIN_S", 0.3)
    lab.host()
    lab.configure('Match exec "sleep 1000"')

    assert "the host's SSH settings could not be read within 0.3 s" in refusal(
        SshAddress("h0"), str(lab.config)
    )


def test_no_ssh_outlives_a_killed_reconciler(lab):
    """One host runs a node, one is frozen during its session, and one never greets."""
    running, frozen = lab.host(), lab.host()
    lab.configure("Host silent\nProxyCommand sleep 1000")
    (file := lab.folder / "cluster.toml").write_text(
        "[providers.ssh]\nhosts = ['h0', 'h1', 'silent']\nssh_config = 'config'\n"
        "[groups.w]\ncount = 2\nprovider = 'ssh'\ncommand = 'exec sleep 1000'\n"
    )
    words = [sys.executable, "-m", "cluster_reconciler", "up", file]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as up:
        try:
            await_commands([running, frozen], [1, 1])
            for pid in descendants(frozen.sshd.pid):
                with suppress(ProcessLookupError):  # A short helper of the start may have ended.
                    os.kill(pid, signal.SIGSTOP)
            children = descendants(up.pid)
            assert [read_proc(pid, "comm") for pid in children].count(b"ssh\n") == 3
        finally:
            up.kill()

    until(lambda: not any(read_proc(pid, "cmdline") for pid in children), "they end")

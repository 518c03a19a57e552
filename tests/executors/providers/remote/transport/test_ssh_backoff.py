"""A login that fails is repeated rarely, by whichever connection, and an outage heals at once."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster_reconciler import EventKind, SshProvider
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.remote.transport import ssh_target
from cluster_reconciler.executors.providers.remote.transport.programs import NotRun, ProgramRunner
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from cluster_reconciler.executors.support.login_requests import request_login_try
from tests.kits.clocks import paused_clock
from tests.kits.ssh.configurations import master_of_jump_host, open_master, second_factor
from tests.kits.ssh.logins import refusal, said_by
from tests.kits.ssh.ssh_kit import await_commands, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["paused_clock"]

pytestmark = pytest.mark.server


def log_in(lab, host="h0"):
    return refusal(SshAddress(host), str(lab.config))


def failed_logins(host):
    return host.log.read_text().count("Connection closed by authenticating user")


def await_failed_logins(host, count):
    until(lambda: failed_logins(host) >= count, "sshd logs the failure")
    assert failed_logins(host) == count


def test_after_a_master_closes_logins_back_off_and_a_new_master_is_used_at_once(paused_clock, lab):
    master = open_master(lab)
    [host] = lab.hosts
    master.terminate()
    master.wait()

    assert "a second factor" in log_in(lab)
    for count, pause in enumerate([5, 10, 20, 40, 80, 160, 300, 300], 1):
        paused_clock.advance(pause - 0.5)
        assert "a second factor" in log_in(lab)
        await_failed_logins(host, count)
        paused_clock.advance(0.6)
        log_in(lab)
    lab.master(host, "-i", lab.folder / "code")

    assert log_in(lab) == ""
    await_failed_logins(host, 9)


def test_a_sleeping_link_wakes_for_a_new_master_and_its_node_is_not_restarted(
    lab, start, monkeypatch
):
    monkeypatch.setattr(link, "FIRST_PAUSE_S", 600)
    monkeypatch.setattr(link, "PAUSE_MAX_S", 600)
    master, cluster = open_master(lab), start(workers(1))
    await_commands(lab.hosts, [1])
    master.terminate()
    first(cluster, EventKind.WARNING, "h0")

    lab.master(lab.hosts[0], "-i", lab.folder / "code")

    assert first(cluster, EventKind.PROGRESS, "answers again") and restarts(cluster) == 0


def test_a_slurm_login_and_an_ssh_host_share_the_backoff(paused_clock, lab):
    host = second_factor(lab)
    log_in(lab)

    with (
        closing(ProgramRunner(SshAddress("h0"), ssh_config=str(lab.config))) as runner,
        pytest.raises(NotRun, match="a second factor"),
    ):
        runner.run(["true"])

    await_failed_logins(host, 1)


def test_a_jump_host_sees_one_failed_login_for_all_hosts_behind_it(paused_clock, lab):
    jump = second_factor(lab)
    lab.configure("Host gpu*\nProxyJump h0\nHostName 127.0.0.1")
    for number in range(6):
        lab.configure(f"Host gpu{number}\nUser user{number}\nPort {jump.port}")

    with ThreadPoolExecutor(6) as threads:
        said = [*threads.map(lambda number: log_in(lab, f"gpu{number}"), range(6))]

    assert all(text.startswith("jump host h0: the host asks for a second factor") for text in said)
    await_failed_logins(jump, 1)


@pytest.mark.parametrize("has_master", [False, True])
def test_a_host_that_refuses_holds_back_no_other_host_behind_its_jump_host(
    paused_clock, lab, has_master
):
    if has_master:
        master_of_jump_host(lab)
    else:
        lab.host(), lab.host(), lab.configure("ProxyJump h0")
    lab.host("AuthorizedKeysFile none")
    lab.configure("ProxyJump h0")

    assert log_in(lab, "h2").startswith("no key is accepted")
    assert log_in(lab, "h1") == ""


def test_an_outage_causes_no_pause(paused_clock, lab):
    host = lab.host()
    host.power_off()
    assert "Connection refused" in log_in(lab)

    host.power_on()

    assert log_in(lab) == ""


def test_a_booting_machine_is_tried_again_without_a_pause(paused_clock, lab):
    async def log_in_to_new_machine():
        async with Dialer(SshAddress("h0"), str(lab.config), lambda: None).run(
            "true", is_booting=True
        ) as channel:
            return await channel.exit_code()

    lab.host(f"AuthorizedKeysFile {lab.folder}/late")
    assert "no key is accepted" in log_in(lab)

    (lab.folder / "late").write_text((lab.folder / "key.pub").read_text())

    assert "no key is accepted" in log_in(lab)
    asyncio.run(log_in_to_new_machine())
    assert log_in(lab) == ""


@pytest.mark.parametrize(
    ("name", "unanswered"), [("h0", "expires"), ("h0", "hangs"), ("h1", "expires")]
)
def test_logins_stop_after_three_unanswered_pushes_until_a_master_is_opened(
    paused_clock, lab, monkeypatch, tmp_path_factory, name, unanswered
):
    approves, pushes, factor = (lab.folder / word for word in ("approves", "pushes", "factor"))
    waits = f"until [ -e {lab.folder}/{unanswered}$(/usr/bin/wc -l <{pushes}) ]; do /bin/sleep 0.05; done"
    factor.write_text(f"#!/bin/sh\n[ -e {approves} ] && exit\necho >>{pushes}\n{waits}\nexit 1\n")
    pushes.touch()
    factor.chmod(0o700)
    host = lab.pam_host(f"pam_exec.so {factor}")
    lab.host()
    lab.configure(f"ProxyJump h0\nHost h0\nControlPath {tmp_path_factory.mktemp('m')}/m")
    dialer = Dialer(SshAddress(name), str(lab.config), lambda: None)
    approves.touch()
    assert said_by(dialer) == ""
    approves.unlink()

    def let_pushes_expire():
        with ThreadPoolExecutor() as threads:
            before, login = len(pushes.read_text()), threads.submit(said_by, dialer)
            until(lambda: login.done() or len(pushes.read_text()) > before, "a push is sent")
            paused_clock.advance(60)
            (lab.folder / f"expires{len(pushes.read_text())}").touch()
        paused_clock.advance(3600)
        return login.result()

    with monkeypatch.context() as patch:
        patch.setattr(ssh_target, "LOGIN_S", 3 if unanswered == "hangs" else DEADLINE_S)
        for _ in range(6):
            let_pushes_expire()
        assert len(pushes.read_text()) == 3
        request_login_try()
        for _ in range(3):
            said = let_pushes_expire()

    assert len(pushes.read_text()) == 4
    assert "stopped after 3" in said and "-MNf h0`, or run `hosts resume`" in said
    approves.touch()
    lab.master(host, "-oBatchMode=no")
    assert said_by(dialer) == ""


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_second_step_that_refuses_at_once_is_no_push_and_never_stops_the_logins(
    paused_clock, lab, has_worked
):
    lab.pam_host(f"pam_exec.so quiet /usr/bin/test ! -e {lab.folder}/maintenance")
    dialer = Dialer(SshAddress("h0"), str(lab.config), lambda: None)
    if has_worked:
        assert said_by(dialer) == ""
    (lab.folder / "maintenance").touch()
    for _ in range(4):
        said = said_by(dialer)
        assert "has not approved" in said and "push" not in said
        paused_clock.advance(3600)

    (lab.folder / "maintenance").unlink()

    assert said_by(dialer) == ""


def test_a_request_of_the_user_wakes_a_pause_and_allows_one_login(paused_clock, lab):
    async def request_during_pause():
        asyncio.get_running_loop().call_soon(request_login_try)
        await Dialer(SshAddress("h0"), str(lab.config), lambda: None).pause(3600)

    host = second_factor(lab)
    log_in(lab)

    asyncio.run(request_during_pause())
    for _ in range(3):
        log_in(lab)

    await_failed_logins(host, 2)


def test_a_master_without_a_free_session_is_explained_by_max_sessions(lab):
    async def open_two_sessions():
        async with Dialer(SshAddress("h0"), str(lab.config), lambda: None).run("cat"):
            return await asyncio.to_thread(log_in, lab)

    lab.master(second_factor(lab, "MaxSessions 1"), "-i", lab.folder / "code")

    said = asyncio.run(open_two_sessions())

    assert "raise MaxSessions" in said and "-MNf" not in said


def test_a_login_url_in_the_banner_of_a_host_that_waits_is_shown(lab, monkeypatch):
    monkeypatch.setattr(ssh_target, "LOGIN_S", 3)
    (banner := lab.folder / "banner").write_text("To authenticate, visit: https://sso.invalid/a1\n")
    waits = "AuthorizedKeysCommand /bin/sleep 100\nAuthorizedKeysCommandUser nobody"
    lab.host(f"Banner {banner}\nAuthorizedKeysFile none\n{waits}")

    assert "waits for a login: ⟦ To authenticate, visit: https://sso.invalid/a1" in log_in(lab)


@pytest.mark.parametrize(("setting", "level"), [("ConnectTimeout 120", "ok"), ("", "error")])
def test_connect_timeout_gives_a_slow_login_script_more_time(clock, lab, setting, level):
    began, ends = lab.folder / "began", lab.folder / "ends"
    script = f"touch {began}; until [ -e {ends} ]; do sleep 0.02; done"
    lab.host(f'ForceCommand {script}; eval "$SSH_ORIGINAL_COMMAND"')
    lab.configure(setting)
    provider = SshProvider(["h0"], ssh_config=lab.config, python=sys.executable)
    with ThreadPoolExecutor() as threads, closing(provider):
        findings = threads.submit(provider.diagnose, ())
        until(began.exists, "the login script runs")
        [host] = provider._pool.hosts.values()
        until(lambda: host.link._channel, "the login is noticed")

        clock.advance_until(lambda: findings.done() or host.link._unanswered > 35 / link.PING_S, 2)
        ends.touch()

        assert findings.result()[0].level == level

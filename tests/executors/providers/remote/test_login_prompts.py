"""A login program that waits for the user: as a client, a ProxyCommand or a `CommandAddress`."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.machines import CommandAddress, SshAddress
from cluster_reconciler.executors.providers.remote.agent import link as link_module
from cluster_reconciler.executors.providers.remote.agent.link import LinkSettings
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.transport import programs, ssh, ssh_target
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.providers.remote.transport.login_backoff import (
    FIRST_PAUSE_S,
    PAUSE_MAX_S,
    LoginBackoff,
    LoginNeeded,
)
from cluster_reconciler.executors.providers.remote.transport.programs import (
    NoProgramAnswer,
    NotRun,
    ProgramRunner,
)
from cluster_reconciler.messages import Disposition
from tests.kits.clocks import clock, paused_clock
from tests.kits.clouds.machines_kit import Told
from tests.kits.login_program import CODE, URL, LoginProgram
from tests.kits.process.process_kit import command_line
from tests.kits.ssh.fixtures import lab, own_user
from tests.kits.waiting import until

__all__ = ["clock", "lab", "own_user", "paused_clock"]

pytestmark = pytest.mark.process


def asks_for_login(text):
    return all(part in text for part in ("waits for a login", CODE, URL, "in a terminal"))


def error_of(runner, *words, **options):
    try:
        runner.run(words, **options)
    except ProviderError as error:
        return str(error)
    return ""


def test_an_hour_of_prompts_gives_growing_pauses_up_to_two_minutes(paused_clock):
    backoff, tries = LoginBackoff(), []

    for second in range(3600):
        if backoff.claim_try() is None:
            tries.append(second)
            backoff.record(LoginNeeded("it", "a prompt"))
        paused_clock.advance(1.001)

    assert tries[:5] == [0, 30, 90, 210, 330] and len(tries) == 32


def test_a_refused_login_gets_one_extra_try_before_the_nodes_stop_themselves(paused_clock):
    backoff, tries, refusal = LoginBackoff(), [], Fault(ReachPhase.LOGIN, "no key is accepted")
    link = SimpleNamespace(
        settings=LinkSettings("python3", None, None, 120, 0),
        down_since=paused_clock.monotonic(),
        listeners={"w-0": print},
        silence=10,
        fault=refusal,
    )

    for second in range(300):
        if backoff.claim_try(link_module.Link._login_pause_max(link)) is None:
            tries.append(second)
            backoff.record(refusal)
        paused_clock.advance(1.0001)

    assert tries == [0, 5, 15, 35, 75, 100, 260]


# -- client programs ------------------------------------------------------------------------------


@pytest.fixture
def runner(paused_clock, monkeypatch):
    monkeypatch.setattr(programs, "PROMPT_S", 0.02)
    return ProgramRunner()


def test_a_client_that_prompts_is_quoted_and_starts_again_only_after_a_pause(
    runner, paused_clock, tmp_path
):
    sso = LoginProgram(tmp_path)

    with pytest.raises(NoProgramAnswer) as first:
        runner.run([str(sso.path), "true"], seconds=1)
    sso.log_in()
    with pytest.raises(NotRun) as second:
        runner.run([str(sso.path), "true"])
    paused_clock.advance(FIRST_PAUSE_S + 1)

    assert asks_for_login(str(first.value)) and str(second.value) == str(first.value)
    assert first.value.error.disposition is Disposition.AMBIGUOUS
    assert [error_of(runner, str(sso.path), "true") for _ in range(2)] == ["", ""]


def test_a_prompt_that_the_user_answers_holds_back_other_clients_only_meanwhile(runner, tmp_path):
    LoginProgram(tmp_path)
    script = 'cat "$0/sso.text" >&2; until [ -e "$0/answered" ]; do sleep 0.02; done'
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(runner.run, ["sh", "-c", script, str(tmp_path)])
        until(lambda: asks_for_login(error_of(runner, "true")), "other calls are held back")

        (tmp_path / "answered").touch()

        assert (waiting.result().code, error_of(runner, "true")) == (0, "")


def test_a_client_that_hangs_without_a_prompt_causes_no_pause(runner, tmp_path):
    sso = LoginProgram(tmp_path, "for help, see https://hpc.invalid\n")

    assert "has not answered" in error_of(runner, str(sso.path), seconds=0.3)
    assert error_of(runner, "true") == ""


def test_a_client_that_prompts_does_not_outlive_the_reconciler(tmp_path):
    sso = LoginProgram(tmp_path)
    script = f"""if True:
        import os, time
        from {programs.__name__} import ON_PROMPT, ProgramRunner
        import {programs.__name__} as programs
        programs.PROMPT_S = 0.2
        ON_PROMPT.set(lambda _: os.kill(os.getpid(), 9))
        ProgramRunner().run(["{sso.path}"])
    """

    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == -9

    until(lambda: "sleep 1000" not in map(command_line, sso.prompts()), "the program ends")


# -- links ----------------------------------------------------------------------------------------


@pytest.fixture
def dial(clock, tmp_path, monkeypatch):
    """Return a function that opens a link.  Its attribute `told` has the warnings."""
    monkeypatch.setattr(link_module, "PYTHON_START_S", 20)
    pools = []

    def open_link(address, ssh_config=None, lost_after=120):
        async def acquire():
            return pools[0].acquire(address)

        if not pools:
            settings = LinkSettings(sys.executable, ssh_config, str(tmp_path), lost_after, 0)
            pools.append(LinkPool(settings, "cloud"))
            pools[0].notices = open_link.told
        return pools[0].run(acquire())

    open_link.told = Told()
    yield open_link
    pools[0].close()


def pass_time(clock, link, seconds):
    """Step the clock by one second at a time, and let the link's loop run in between."""
    for _ in range(int(seconds)):
        clock.advance(1)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.005), link.loop).result()


def await_prompt(clock, sso, link):
    until(sso.prompts, "the program prompts")
    clock.advance_until(lambda: asks_for_login(link.failure_message()), 1)


@pytest.mark.parametrize("stream", [1, 2])
def test_a_command_address_that_prompts_gives_a_warning_backs_off_and_notices_the_login(
    clock, dial, tmp_path, stream
):
    sso = LoginProgram(tmp_path, stream=stream)
    link = dial(CommandAddress((str(sso.path),)))
    await_prompt(clock, sso, link)

    pass_time(clock, link, 160)

    assert 2 <= len(sso.prompts()) <= 3
    assert [*map(asks_for_login, dial.told.warnings.values())] == [True]
    sso.log_in()
    clock.advance(PAUSE_MAX_S)
    until(link.up.is_set, "the login is noticed")
    until(lambda: not any(dial.told.warnings.values()), "the warning ends")


def test_links_through_one_server_share_their_pause(clock, dial, tmp_path):
    sso = LoginProgram(tmp_path)
    await_prompt(clock, sso, dial(CommandAddress((str(sso.path),), name="a", is_relayed=True)))

    other = dial(CommandAddress((str(sso.path),), name="b", is_relayed=True))

    until(lambda: asks_for_login(other.failure_message()), "the other link has the fault")
    assert len(sso.prompts()) == 1


def test_the_pause_is_short_while_a_login_can_still_save_a_node(clock, dial, tmp_path):
    sso = LoginProgram(tmp_path)
    link = dial(CommandAddress((str(sso.path),)), lost_after=48)
    link.listeners["w-0"] = print
    await_prompt(clock, sso, link)

    sso.log_in()
    pass_time(clock, link, 18)
    clock.pause()

    until(link.up.is_set, "the login is noticed")
    clock.resume()


def test_a_command_address_that_hangs_without_a_prompt_is_retried_without_a_pause(
    clock, dial, tmp_path
):
    sso = LoginProgram(tmp_path, "for a faster tunnel, see https://cloud.invalid\n")
    link = dial(CommandAddress((str(sso.path),)))
    until(sso.prompts, "the program hangs")
    clock.advance_until(lambda: link.fault, 1)

    sso.log_in()
    pass_time(clock, link, 2)
    clock.pause()

    until(link.up.is_set, "the next try succeeds")
    clock.resume()


def test_the_warning_about_a_link_follows_its_cause_but_not_the_details(
    dial, tmp_path, monkeypatch
):
    monkeypatch.setattr(programs.CommandDialer, "pause", lambda *_: asyncio.sleep(0.01))
    cause, pid, texts = tmp_path / "cause", tmp_path / "pid", []
    dial.told.warn = lambda _topic, text: texts.append(text)
    script = f'[ -e {cause} ] || {{ echo $$ > {pid}; exec "$@"; }}; echo "$(cat {cause}) $$" >&2'
    link = dial(CommandAddress(("sh", "-c", script, "sh"), is_relayed=True))
    until(link.up.is_set, "it connects")

    def await_tries(text):
        seen = set()
        until(lambda: seen.add(link.failure_message()) or sum(text in one for one in seen) > 2)

    cause.write_text("the network is away")
    os.kill(int(pid.read_text()), signal.SIGKILL)
    await_tries("the network is away")
    (new := tmp_path / "new").write_text("the token has expired")
    new.replace(cause)
    await_tries("the token has expired")

    assert sum("the network is away" in text for text in texts) == 1
    assert sum("the token has expired" in text for text in texts) == 1
    assert "the token has expired" in texts[-1]


# -- ProxyCommand ---------------------------------------------------------------------------------


@pytest.fixture
def proxy(lab, tmp_path, monkeypatch):
    """Put a login program in front of the host h1."""
    monkeypatch.setattr(ssh_target, "LOGIN_S", 2)
    lab.host()
    lab.host()
    sso = LoginProgram(tmp_path)
    lab.configure(f"Host h1\nProxyCommand {sso.path} ssh -F {lab.config} -W %h:%p h0")
    return sso


@pytest.mark.server
def test_a_proxy_command_that_prompts_for_an_ssh_host_is_quoted_and_backs_off(
    clock, lab, proxy, dial, monkeypatch
):
    link = dial(SshAddress("h1"), str(lab.config))
    await_prompt(clock, proxy, link)
    monkeypatch.setattr(ssh_target, "LOGIN_S", 60)

    pass_time(clock, link, 15)

    assert len(proxy.prompts()) == 1 and "h1 true` in a terminal" in link.failure_message()
    proxy.log_in()
    clock.advance(FIRST_PAUSE_S)
    until(link.up.is_set, "the login is noticed")


@pytest.mark.server
def test_transfers_back_off_from_a_proxy_command_that_prompts_while_the_link_is_up(
    lab, proxy, dial
):
    async def transfer():
        with pytest.raises(Fault) as raised:
            async with link.open_extra_channel():
                pass
        return str(raised.value)

    proxy.log_in()
    link = dial(SshAddress("h1"), str(lab.config))
    until(link.up.is_set, "it connects")
    proxy.expire()

    errors = [asyncio.run(transfer()) for _ in range(3)]

    assert all(map(asks_for_login, errors)) and len(proxy.prompts()) == 1


@pytest.mark.server
def test_a_proxy_command_that_prompts_for_a_login_host_is_quoted_and_backs_off(
    paused_clock, lab, proxy, monkeypatch
):
    monkeypatch.setattr(ssh.Dialer, "pause", lambda *_: asyncio.sleep(0))
    with closing(ProgramRunner(SshAddress("h1"), ssh_config=str(lab.config))) as runner:
        errors = [error_of(runner, "true") for _ in range(3)]
        assert all(map(asks_for_login, errors)) and len(proxy.prompts()) == 1

        monkeypatch.setattr(ssh_target, "LOGIN_S", 60)
        proxy.log_in()
        paused_clock.advance(FIRST_PAUSE_S + 1)

        until(lambda: not error_of(runner, "true"), "the login is noticed")

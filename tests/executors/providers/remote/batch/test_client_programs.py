"""Client programs, here and on a login host."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.transport import login_host, ssh
from cluster_reconciler.executors.providers.remote.transport.programs import (
    AT_ONCE,
    NoProgramAnswer,
    NotRun,
    ProgramResult,
    ProgramRunner,
)
from cluster_reconciler.messages import Disposition
from tests.kits.process.process_kit import command_line
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

_LOGIN_SCRIPT = "printf Welcome; echo quota >&2; export BAD_ONE=1 GOOD=2"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), QUICK) as made:
        made.host(f'ForceCommand {_LOGIN_SCRIPT}; eval "$SSH_ORIGINAL_COMMAND"')
        yield made


def on(lab, **settings):
    return closing(ProgramRunner(SshAddress("h0"), ssh_config=str(lab.config), **settings))


@pytest.fixture(scope="module")
def remote(lab):
    with on(lab, unset="BAD_.*") as programs:
        yield programs


@pytest.fixture(params=["here", "login"])
def programs(request, monkeypatch):
    monkeypatch.setenv("BAD_ONE", "1")
    monkeypatch.setenv("GOOD", "2")
    return (
        ProgramRunner(unset="BAD_.*")
        if request.param == "here"
        else request.getfixturevalue("remote")
    )


@pytest.mark.server
def test_scheduler_commands_get_their_arguments_verbatim_and_a_filtered_environment(programs):
    text, script = "a 'b' \"c\"\n$(d) ü", 'cat; printf %s "$0 $BAD_ONE$GOOD" >&2; exit 3'

    done = programs.run(["sh", "-c", script, text], input="é" * 1_000_000)

    assert done == ProgramResult(3, "é" * 1_000_000, f"{text} 2")


@pytest.mark.server
def test_output_that_a_child_prints_after_a_scheduler_command_exits_is_still_captured(programs):
    done = programs.run(["sh", "-c", "(while kill -0 $$; do :; done 2>&-; echo last) & echo first"])

    assert done == ProgramResult(0, "first\nlast\n", "")


@pytest.mark.server
def test_running_a_scheduler_command_that_is_not_installed_raises_an_error_for_the_user_to_fix(
    programs,
):
    with pytest.raises(NotRun, match=r"`nothing` cannot be started.*: No such file") as raised:
        programs.run(["nothing"])

    assert raised.value.error.disposition is Disposition.DEFINITE
    assert raised.value.error.needs_user


@pytest.mark.server
def test_a_scheduler_command_that_times_out_is_killed_and_its_outcome_is_reported_as_unknown(
    programs,
):
    seconds = f"1000.{os.getpid()}"

    with pytest.raises(NoProgramAnswer, match=r"`sleep` has not answered within 0\.05 s") as raised:
        programs.run(["sleep", seconds], seconds=0.05)

    assert raised.value.error.disposition is Disposition.AMBIGUOUS
    until(lambda: f"sleep {seconds}" not in map(command_line, os.listdir("/proc")), "its end")


@pytest.mark.process
def test_scheduler_commands_run_in_their_own_process_session_so_ctrl_c_cannot_reach_them():
    done = ProgramRunner().run([sys.executable, "-IS", "-c", "import os; print(os.getsid(0))"])

    assert int(done.stdout) != os.getsid(0)


@pytest.mark.server
def test_the_number_of_scheduler_commands_running_at_once_is_limited(programs, tmp_path):
    script = 'cd "$0"; touch $$; sleep 0.02; ls | wc -l; rm $$'

    with ThreadPoolExecutor(12) as threads:
        done = threads.map(programs.run, [["sh", "-c", script, str(tmp_path)]] * 12)

    assert max(int(one.stdout) for one in done) <= AT_ONCE


@pytest.mark.server
def test_scheduler_commands_share_one_ssh_connection_and_reopen_it_after_a_disconnect(
    lab, remote, tmp_path
):
    host = lab.hosts[0]
    remote.run(["true"])
    logins = host.logins()
    with ThreadPoolExecutor() as threads, on(lab) as other:
        assert other.run(["echo", "hi"]).stdout == "hi\n"
        assert host.logins() == logins
        running = threads.submit(remote.run, ["sh", "-c", f"touch {tmp_path}/runs; sleep 1000"])
        until((tmp_path / "runs").exists, "it runs")

        host.hang_up()

        with pytest.raises(NoProgramAnswer, match="the connection to login host h0 was closed"):
            running.result()
    until(lambda: not host.processes(), "the relay and its program end")
    until(lambda: works(remote), "a new login")
    assert host.logins() == logins + 1


def works(programs):
    try:
        return programs.run(["true"]).code == 0
    except NotRun:
        return False


@pytest.mark.server
def test_a_failed_ssh_login_says_which_step_failed_and_is_not_retried_for_every_command(
    lab, monkeypatch
):
    tries, run = [], ssh.Dialer.run
    monkeypatch.setattr(ssh.Dialer, "run", lambda *one, **two: tries.append(1) or run(*one, **two))
    monkeypatch.setattr(login_host, "FIRST_PAUSE_S", 600)
    stranger = SshAddress("127.0.0.1", lab.hosts[0].port)
    (config := lab.folder / "empty").write_text(f"UserKnownHostsFile {lab.folder}/none\n")

    with closing(ProgramRunner(stranger, ssh_config=str(config))) as programs:
        for _ in range(5):
            with pytest.raises(NotRun, match=r"^host key: login host .* is not in known_hosts"):
                programs.run(["true"])

    assert tries == [1]


@pytest.mark.server
def test_the_error_for_missing_python_on_a_login_host_suggests_setting_its_path(lab):
    with on(lab, python="python0") as programs, pytest.raises(NotRun) as raised:
        programs.run(["true"])

    assert str(raised.value).startswith("Python: login host h0: ")
    assert str(raised.value).endswith("or set `python` to its path")


@pytest.mark.server
def test_closing_the_connection_leaves_no_process_on_the_login_host(lab):
    host = lab.host()
    with closing(ProgramRunner(SshAddress(host.name), ssh_config=str(lab.config))) as programs:
        programs.run(["true"])

    until(lambda: not host.processes(), "the relay ends")

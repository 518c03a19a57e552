"""A second Ctrl-C ends `up` within two seconds, even if printing blocks."""

import signal
from unittest.mock import Mock, call

import pytest

from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.up import command


@pytest.mark.parametrize(("left", "code"), [((), 130), (("a machine",), 1)])
def test_a_second_ctrl_c_schedules_a_forced_exit_before_printing_in_case_the_output_blocks(
    monkeypatch, left, code
):
    # given a session whose system calls and output are recorded in order
    calls = Mock()
    monkeypatch.setattr(command, "os", calls.os)
    monkeypatch.setattr(command, "signal", calls.signal)
    monkeypatch.setattr(command, "UpScreen", lambda *_: calls.screen)
    monkeypatch.setattr(command, "Supervisor", lambda *_: calls.supervisor)
    monkeypatch.setattr(command.UpSession, "_print_report", calls.print_report)
    calls.supervisor.leftover_machines = lambda: left
    options = make_parser().parse_args(["up", "cluster.toml"], Options())
    session = command.UpSession(options, calls.output)

    # when
    session.handle_signal(signal.SIGINT, 2)

    # then the handler and its timer are set first
    set_handler, set_timer, *later = calls.mock_calls
    handler, seconds = set_handler.args[-1], set_timer.args[-1]
    assert set_handler == call.signal.signal(calls.signal.SIGALRM, handler)
    assert set_timer == call.signal.setitimer(calls.signal.ITIMER_REAL, seconds)
    assert 0 < seconds < 2
    assert call.print_report(code) in later

    # and the handler exits without printing
    calls.reset_mock()
    handler(signal.SIGALRM, None)
    assert calls.mock_calls == [call.os._exit(code)]

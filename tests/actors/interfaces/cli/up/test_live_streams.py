"""What `up` writes to a terminal: colours, characters, escape sequences, and what happens when the
terminal takes no more or goes away."""

import signal

import pytest

from tests.kits.cli.cli_kit import insist
from tests.kits.cli.terminal_kit import on_pty, scene

pytestmark = pytest.mark.process


__all__ = ["on_pty", "scene"]


def interrupted(up):
    """The exit code after Ctrl-C."""
    up.process.send_signal(signal.SIGINT)
    return up.wait()


@pytest.mark.parametrize("term", ["dumb", "unknown", ""])
def test_up_command_writes_no_escape_sequences_to_a_dumb_terminal(on_pty, term):
    up = on_pty("--no-color", TERM=term)
    up.read_until("Ctrl-C stops them")
    assert (interrupted(up), "\x1b" in up.written) == (130, False)


@pytest.mark.parametrize("environment", [{}, {"NO_COLOR": "1"}])
def test_up_command_shows_errors_in_red_unless_no_color_is_set(on_pty, scene, environment):
    scene.set(groups={"w": 3}, nodes={"w-0": "it failed"})
    told = on_pty(**environment).read_until("it failed")
    assert ("\x1b[31m" in told) == (not environment)


def test_up_command_exits_129_when_its_terminal_hangs_up(on_pty):
    up = on_pty()
    up.read_until("Ctrl-C stops them")
    up.hang_up()
    assert up.wait() == 129


def test_a_blocked_terminal_does_not_delay_exit_on_the_second_ctrl_c(on_pty, scene):
    scene.set(holds=True)
    up = on_pty()
    up.read_until("Ctrl-C stops them")
    scene.set(events=[["warning", None, "on and on " * 20_000]])
    up.wait_until_full()
    assert insist(up.process, signal.SIGINT) == 1


def test_up_command_loses_no_output_on_a_non_blocking_terminal(on_pty, scene):
    up = on_pty(waits=False)  # Another program that shares the terminal can make it so.
    up.read_until("Ctrl-C stops them")
    scene.set(events=[["warning", None, "on and on " * 20_000 + "the last"]])
    up.wait_until_full()
    told = up.read_until("the last")
    assert (interrupted(up), "".join(told.split()).count("onandon")) == (130, 20_000)


def test_up_command_prints_events_and_handles_ctrl_c_while_the_cluster_is_unresponsive(
    on_pty, scene
):
    scene.set(silent=True, events=[["warning", None, "mind the gap"]])
    up = on_pty()
    up.read_until("mind the gap")
    assert interrupted(up) == 130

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
def test_a_terminal_without_escape_sequences_gets_lines_only(on_pty, term):
    up = on_pty("--no-color", TERM=term)
    up.read_until("Ctrl-C stops them")
    assert (interrupted(up), "\x1b" in up.written) == (130, False)


@pytest.mark.parametrize("environment", [{}, {"NO_COLOR": "1"}])
def test_errors_are_red_unless_colours_are_not_wanted(on_pty, scene, environment):
    scene.set(groups={"w": 3}, nodes={"w-0": "it failed"})
    told = on_pty(**environment).read_until("it failed")
    assert ("\x1b[31m" in told) == (not environment)


def test_a_terminal_that_goes_away_drains(on_pty):
    up = on_pty()
    up.read_until("Ctrl-C stops them")
    up.hang_up()
    assert up.wait() == 129


def test_a_full_terminal_does_not_delay_the_second_signal(on_pty, scene):
    scene.set(holds=True)
    up = on_pty()
    up.read_until("Ctrl-C stops them")
    scene.set(events=[["warning", None, "on and on " * 20_000]])
    up.wait_until_full()
    assert insist(up.process, signal.SIGINT) == 1


def test_a_terminal_whose_writes_do_not_block_gets_everything(on_pty, scene):
    up = on_pty(waits=False)  # Another program that shares the terminal can make it so.
    up.read_until("Ctrl-C stops them")
    scene.set(events=[["warning", None, "on and on " * 20_000 + "the last"]])
    up.wait_until_full()
    told = up.read_until("the last")
    assert (interrupted(up), "".join(told.split()).count("onandon")) == (130, 20_000)


def test_a_cluster_that_does_not_answer_delays_nothing(on_pty, scene):
    scene.set(silent=True, events=[["warning", None, "mind the gap"]])
    up = on_pty()
    up.read_until("mind the gap")
    assert interrupted(up) == 130

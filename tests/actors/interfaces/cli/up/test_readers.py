"""`up` and the reader of its stdout: one that stalls, one that is slow, one that goes away."""

import signal

import pytest

from tests.kits.cli.cli_kit import report_of, run
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process


__all__ = ["run"]


@pytest.mark.parametrize(
    ("words", "reader_s", "told"),
    [
        ([], 1, ""),
        (["--json"], 0.3, "nothing is reading stdout; lines still unread in 0.3 s will be dropped"),
    ],
    ids=["lines", "report"],
)
def test_a_stalled_stdout_reader_blocks_neither_the_drain_nor_the_exit_of_up(
    run, words, reader_s, told
):
    # given a full pipe, in which the next write is stuck
    up = run(*words, floods=True, reader_s=reader_s)
    up.wait_for("converged")
    up.send(signal.SIGINT)
    assert up.process.wait(timeout=DEADLINE_S) == 130
    errors = up.errors.read_text()
    assert "drained: nothing is left" in errors
    assert told in errors
    assert "Fatal" not in errors


def test_up_command_waits_for_a_slow_stdout_reader_to_take_the_report(run):
    up = run("--json", floods=True, reader_s=0.3, reader_returns=True)
    up.wait_for("converged")
    up.send(signal.SIGINT)
    up.wait_for("nothing is reading stdout")
    code, out, _ = up.end()
    assert (code, report_of(out).drained) == (130, True)


@pytest.mark.parametrize(
    ("words", "behaviour", "printed", "told"),
    [
        ([], {"chatters": True}, "converged", "the pipe on stdout was closed"),
        # nothing more is printed: the missing reader is noticed all the same
        ([], {}, "converged: ", ""),
        (["--once", "--json"], {}, "", "closed"),
    ],
    ids=["while_lines_come", "while_nothing_happens", "before_the_document"],
)
def test_up_command_drains_and_exits_141_when_its_stdout_pipe_is_closed(
    run, words, behaviour, printed, told
):
    up = run(*words, **behaviour)
    up.wait_for(printed)
    up.process.stdout.close()
    assert up.process.wait(timeout=DEADLINE_S) == 141
    errors = up.errors.read_text()
    assert told in errors
    assert "drained: nothing is left" in errors
    assert "Traceback" not in errors

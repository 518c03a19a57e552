"""Stdout carries only what the nodes print.  The program's own notes among it go to stderr."""

import threading

import pytest

from cluster_reconciler.actors import ClusterEvent, EventKind
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.runs.manager.report import UpReport
from cluster_reconciler.actors.system import writer
from cluster_reconciler.executors.node.keeper.recent_output import RENUMBERED
from cluster_reconciler.executors.providers.docker.scripts.first_process import MARK
from tests.kits.cli.live_words import T0
from tests.kits.control.fixtures import user
from tests.kits.waiting import DEADLINE_S

__all__ = ["user"]

NOTES = [
    "[keeper] running before_stop",
    f"{MARK}a fault in the container",
    "[3 lines are not shown; see its log]",
    "[3 lines are not shown; see `docker logs`]",
    "[lines that were not kept: 3]",
    "[output that was not kept: 0.25 s; see `docker logs`]",
    "[any output after the reconciler's end is only in the node's own log files]",
    RENUMBERED,
]
JOB_LINES = ["42", "[1, 2, 3]", "[3 lines are fine]", "the [keeper] of the keys"]


def screen_for(command, output):
    return UpScreen(make_parser().parse_args(command.split(), Options()), output, lost=print)


def printed(line, stream="stderr"):
    return ClusterEvent(T0, EventKind.OUTPUT, "job-0", 1, line, stream=stream, line=line)


@pytest.mark.process
def test_the_message_that_a_jobs_background_process_was_killed_is_printed_on_stderr_only(user):
    note = "[keeper] killed what still ran"

    both_streams = user("run -q --name answer -- sh -c 'sleep 100 & echo 42'")

    assert user.out == "job-0 | 42\n"
    assert note in both_streams
    assert note in user("logs -r answer job-0")
    assert user.out == "42\n"
    assert note in user.json("logs -r answer")["text"]


@pytest.mark.parametrize("command", ["run -q true", "run -v true", "up --logs"])
def test_cli_prints_the_node_supervisors_messages_on_stderr_and_the_jobs_own_lines_on_stdout(
    command, capsys
):
    screen = screen_for(command, Output(colour=False))

    for line in (*NOTES, *JOB_LINES):
        screen.event(printed(line))
    screen.end(UpReport("job.json"))

    stdout, stderr = capsys.readouterr()
    assert stdout.splitlines() == [f"job-0 | {line}" for line in JOB_LINES]
    assert stderr.splitlines() == [f"job-0 | {line}" for line in NOTES]


def test_a_jobs_output_line_that_resembles_a_node_supervisor_message_is_still_printed_on_stdout(
    capsys,
):
    screen = screen_for("run -q true", Output(colour=False))

    screen.event(printed("[keeper] 3 saves", "stdout"))
    screen.event(printed("[keeper] 70 bytes are left out", "stdout"))
    screen.end(UpReport("job.json"))

    stdout, stderr = capsys.readouterr()
    assert stdout == "job-0 | [keeper] 3 saves\n"
    assert stderr == "job-0 | [keeper] 70 bytes are left out\n"


def test_the_json_flag_sends_the_tools_own_notes_about_a_node_to_stdout(capsys):
    screen = screen_for("up --logs --json", Output(colour=False))

    screen.event(printed(NOTES[0]))
    screen.end(UpReport("job.json"))

    assert NOTES[0] in capsys.readouterr().out


def test_run_command_reports_lines_dropped_for_a_slow_reader_on_stderr(capsys, monkeypatch):
    is_blocked, may_continue = threading.Event(), threading.Event()

    class SlowOutput(Output):
        def data(self, text, end="\n"):
            if text:
                is_blocked.set()
                assert may_continue.wait(DEADLINE_S)
            super().data(text, end)

    monkeypatch.setattr(writer, "LINES_MAX", 1)
    screen = screen_for("run -q true", SlowOutput(colour=False))
    screen.event(printed("first"))
    assert is_blocked.wait(DEADLINE_S)

    for line in "second", "third", "fourth":
        screen.event(printed(line))
    may_continue.set()
    screen.end(UpReport("job.json"))

    stdout, stderr = capsys.readouterr()
    assert stdout == "job-0 | first\njob-0 | second\n"
    assert stderr == "2 lines not shown: nobody read them\n"

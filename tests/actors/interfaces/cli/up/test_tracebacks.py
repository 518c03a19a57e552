"""`up` shows once where an exception was raised, and is brief about its repeats."""

import json
import re

import pytest

from cluster_reconciler.actors import ClusterEvent, EventKind
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.runs.manager.report import UpReport
from cluster_reconciler.executors.node.reasons import with_command_and_output
from cluster_reconciler.messages.uncoded import TracebackFrame, last_traceback_frame
from tests.kits.cli.live_words import T0
from tests.kits.control.fixtures import user

__all__ = ["user"]

ERROR = "NameError: name 'rate' is not defined"
CAUSE = f"exited with code 1: {ERROR}"
PLACE = '  File "train.py", line 2, in step'


def failure(node="t-0", place=PLACE, source="return x * rate"):
    text = with_command_and_output(
        CAUSE, "train", [place, f"    {source}", "           ^^^^", ERROR]
    )
    details = text.removeprefix(CAUSE)
    return ClusterEvent(T0, EventKind.FAILED, node, 1, text, 1, cause=CAUSE, details=details)


def shown(capsys, events, command="up"):
    options = make_parser().parse_args(command.split(), Options())
    screen = UpScreen(options, Output(colour=False), lost=print)
    for event in events:
        screen.event(event)
    screen.end(UpReport("cluster.toml"))
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("lines", "source"),
    [
        ([PLACE, "    f(rate)", "      ^^^^", ERROR], "f(rate)"),
        ([PLACE, "    f(rate)", ERROR, ""], "f(rate)"),
        ([PLACE, "    mask = a | b | rate", ERROR], "mask = a | b | rate"),
        (['  File "a.py", line 9, in main', "    step()", PLACE, "    rate", ERROR], "rate"),
        (['  File "a.py", line 9, in main', PLACE, ERROR], ""),
        ([f"[rank1]: {line}" for line in (PLACE, "    rate", ERROR)], "rate"),
    ],
)
def test_the_last_frame_is_found_in_the_last_output(lines, source):
    details = with_command_and_output("", "train", lines)

    assert last_traceback_frame(details, CAUSE) == TracebackFrame(
        "train.py", "line 2, in step", source
    )


def test_a_traceback_of_another_exception_is_not_taken_for_the_cause():
    details = with_command_and_output("", "train", [PLACE, "    rate", ERROR, "disk full"])

    assert last_traceback_frame(details, "exited with code 1: disk full") is None


def test_tasks_that_fail_alike_in_their_own_folders_show_one_traceback(capsys):
    events = [failure(f"t-{n}", PLACE.replace("train", f"/t-{n}/train")) for n in range(3)]

    text = shown(capsys, events)

    assert text.count("return x * rate") == text.count("`logs t-0`") == 1
    assert text.count(ERROR) == 3


def test_the_same_error_from_another_line_shows_that_line(capsys):
    text = shown(capsys, [failure(), failure("t-1", PLACE.replace("2", "7"))])

    assert "line 2, in step" in text
    assert "line 7, in step" in text


def test_control_characters_in_a_traceback_are_escaped(capsys):
    text = shown(capsys, [failure(place=PLACE.replace("train", "\x1b[2J"), source="a\x07\nb")])

    assert "\x1b" not in text
    assert "\x07" not in text


def test_json_events_stay_whole(capsys):
    lines = shown(capsys, [failure(), failure()], "up --json").splitlines()

    events = [json.loads(line)["event"] for line in lines if line.startswith('{"type":"event"')]
    assert [event["text"] for event in events] == [failure().text] * 2


@pytest.mark.process
def test_a_job_with_retries_shows_its_traceback_once_and_masks_secrets(user, monkeypatch):
    monkeypatch.setenv("TOKEN", "s3cr3t-0f-the-lab")
    (user.folder / "train.py").write_text('print("s3cr3t-0f-the-lab" * rate)\n')
    (user.folder / "cluster.toml").write_text(
        'retry.initial_delay = "10ms"\n[groups.t]\ncommand = "python3 train.py"\ncopy = "."\n'
        'restart = "on-failure"\nretries = 2\nenv.TOKEN = "env:TOKEN"'
    )

    said = user("up", JOBS_FAILED)

    assert said.count('train.py", line 1, in <module>') == said.count(" * rate)") == 1
    events = user.out.partition("NODE")[0].splitlines()
    assert all(re.match(r"\d\d:\d\d:\d\d ", line) for line in events)
    assert sum(ERROR in line for line in events) == 4
    assert "s3cr3t" not in said
    [logs] = re.findall("`(logs .*?)`", said)
    assert ERROR in user(logs)

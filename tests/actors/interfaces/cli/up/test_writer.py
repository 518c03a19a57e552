"""The threads that write for `up`: nobody waits for a reader, and nothing follows the end."""

import threading

import pytest

from cluster_reconciler.actors import ClusterEvent, EventKind
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.runs.manager.report import UpReport
from cluster_reconciler.actors.system import writer
from tests.kits.cli.cli_watch_kit import json_lines
from tests.kits.cli.live_words import T0, status
from tests.kits.waiting import DEADLINE_S

REPORT = UpReport("shape.toml", drained=True)


class Recorded(Output):
    """Keeps what is written to both streams.  A write to stdout waits until `flows` is set."""

    stdout_is_terminal = False

    def __init__(self):
        super().__init__(colour=False)
        self.out, self.errors = "", []
        self.writes, self.flows = threading.Event(), threading.Event()

    def data(self, text, end="\n"):
        self.writes.set()
        assert self.flows.wait(DEADLINE_S)
        self.out += text + end

    def inform(self, text, end="\n", fit=True):
        self.errors += text.splitlines()


def event(text):
    return ClusterEvent(T0, EventKind.READY, "w-0", 1, text)


@pytest.fixture
def stalled():
    """A screen whose reader of stdout does not read yet, with its output."""

    def start(*flags):
        output = Recorded()
        options = make_parser().parse_args(["up", "shape.toml", *flags], Options())
        screen = UpScreen(options, output, lost=print)
        screen.event(event("first"))
        assert output.writes.wait(DEADLINE_S)
        return screen, output

    return start


@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_up_command_reports_how_many_lines_it_dropped_while_its_stdout_was_blocked(
    stalled, monkeypatch, flags
):
    monkeypatch.setattr(writer, "LINES_MAX", 3)
    screen, output = stalled(*flags)
    for number in range(5):
        screen.event(event(f"event {number}"))
    output.flows.set()
    assert screen.end(REPORT)
    told = output.out.splitlines()
    if flags:
        *events, report = json_lines(output.out)
        assert report["type"] == "report"
        assert events[-1]["event"]["kind"] == "dropped"
        told = [each["event"]["text"] for each in events]
    assert [line.partition("w-0 ")[2] or line for line in told] == [
        "first", "event 0", "event 1", "event 2", "2 lines not shown: nobody read them"
    ]  # fmt: skip


@pytest.mark.parametrize(("flags", "last"), [(["--json"], [as_json(REPORT)]), ([], [])])
def test_up_command_prints_nothing_after_its_final_report(stalled, flags, last):
    screen, output = stalled(*flags)
    output.flows.set()
    assert screen.end(REPORT)
    screen.end(REPORT)
    screen.event(event("late"))
    screen.report_final_node_states(status())
    screen.warn("late")
    assert output.out.splitlines()[1:] == last
    assert output.errors == ["drained: nothing is left"]


@pytest.mark.parametrize("flags", [["--logs"], ["--logs", "--json"], ["-v"]])
def test_a_flood_of_node_output_does_not_drop_a_failure_event(stalled, monkeypatch, flags):
    monkeypatch.setattr(writer, "LINES_MAX", 3)
    screen, output = stalled(*flags)

    for kind in [EventKind.OUTPUT] * 10 + [EventKind.FAILED]:
        screen.event(ClusterEvent(T0, kind, "w-0", 1, f"it has {kind}"))
    output.flows.set()

    assert screen.end(REPORT)
    assert output.out.count("it has output") == 3
    assert output.out.index("7 lines not shown") < output.out.index("it has failed")

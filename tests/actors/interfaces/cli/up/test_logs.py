"""`up --logs`: the output of all nodes, each line behind its node's name."""

import json
import os
import signal

import pytest

from cluster_reconciler import ClusterEvent, EventKind
from cluster_reconciler.actors.interfaces.cli.up.screen import NodeOutputFormatter
from tests.kits.cli.process_kit import up
from tests.kits.cli.terminal_kit import needs_tmux, on_pty, scene, terminal

__all__ = ["on_pty", "scene", "terminal", "up"]

POLITE = "trap 'echo bye; exit' TERM; echo hello; echo oops >&2; sleep 1000 & wait"
LINES = [f"{n} | {text}" for n in ("db-0    ", "worker-0") for text in ("bye", "hello", "oops")]


def write_shape(folder, **commands):
    groups = (
        f'[groups.{name}]\ncount = 1\ncommand = "{text}"\n' for name, text in commands.items()
    )
    (folder / "cluster.toml").write_text("".join(groups))


def output_in(text):
    return sorted(line for line in text.splitlines() if " | " in line)


@pytest.mark.process
@pytest.mark.parametrize("flags", [[], ["-v"], ["-q"]])
def test_up_with_the_logs_flag_pipes_every_output_line_exactly_once(up, tmp_path, flags):
    write_shape(tmp_path, db=POLITE, worker=POLITE)
    running = up("--logs", *flags)
    running.wait_for(LINES[2], LINES[5])

    running.send(signal.SIGTERM)

    assert running.wait() == 143
    assert output_in(running.out) == LINES
    assert (running.out + running.errors).count("hello") == 2


@pytest.mark.process
def test_up_with_the_once_flag_sends_node_logs_to_stderr_and_the_report_to_stdout(up, tmp_path):
    write_shape(tmp_path, db=POLITE, worker=POLITE)

    running = up("--logs", "--once", "--json")

    assert running.wait() == json.loads(running.out)["exit_code"] == 0
    assert output_in(running.errors) == LINES


@pytest.mark.process
def test_up_with_the_logs_and_json_flags_prints_node_output_as_events(up, tmp_path):
    write_shape(tmp_path, db=POLITE)
    running = up("--logs", "--json")
    running.wait_for("oops")

    running.send(signal.SIGTERM)
    running.wait()

    events = [json.loads(line)["event"] for line in running.out.splitlines()[:-1]]
    texts = {event["text"].split()[1] for event in events if event["kind"] == "output"}
    assert texts == {"hello", "oops", "bye"}


@pytest.mark.process
def test_up_command_shuts_down_on_sigterm_even_if_nobody_reads_the_node_logs_from_its_stdout(
    up, tmp_path
):
    write_shape(tmp_path, db=f"yes {'x' * 999} | head -n 1000; exec sleep 1000")
    unread, written = os.pipe()
    with open(unread), open(written, "w"):
        running = up("--logs", out=written)
        running.wait_for("converged")

        running.send(signal.SIGTERM)

        running.wait_for("drained: nothing is left")


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ("\x1b[1;31mred\x1b[0m\x1b[2J", "red"),
        ("\x1b]0;title\x07text", "text"),
        ("10%\r100%\r", "100%"),
        ("a\x07\x08\x9b\x1bc\nb", r"a\x07\x08\x9b\x1bc\nb"),
        ("  a\tü stdout[2] b", "  a\tü stdout[2] b"),
        ("", ""),
    ],
)
def test_control_characters_in_node_output_are_removed_or_escaped(printed, shown):
    event = ClusterEvent(None, EventKind.OUTPUT, "w-0", 1, f"stderr[1] {printed}", line=printed)

    assert NodeOutputFormatter(is_coloured=False).format_line(event) == f"w-0 | {shown}"


@pytest.mark.process
@pytest.mark.parametrize("plain", [{}, {"NO_COLOR": "1"}, {"TERM": "dumb"}])
def test_up_with_the_logs_flag_colours_each_node_name_and_does_not_wrap_lines(on_pty, scene, plain):
    long = "word " * 40
    scene.set(events=[["output", "w-0", long], ["output", "w-1", "the end"]])

    written = on_pty("--logs", **plain).read_until("the end")

    assert (f"w-0 | {long}" if plain else f"\x1b[36mw-0 |\x1b[0m {long}") in written
    assert ("\x1b[33mw-1 |" in written) == (not plain)


@pytest.mark.process
@needs_tmux
def test_up_with_the_logs_flag_prints_node_output_above_the_live_view(terminal, scene):
    scene.set(groups={"web": 1}, events=[["output", "web-0", "hello"]])
    shell = terminal(80, 24)

    shell.type('"$PY" program.py up shape.yaml --logs')

    seen = "\n".join(shell.wait_for("web-0 | hello", "NODE"))
    assert seen.index("web-0 | hello") < seen.index("NODE")

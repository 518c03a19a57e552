"""The live table of `up` shows a sweep's numbers, as far as they fit the terminal."""

import os
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.formatting import sorted_for_display
from cluster_reconciler.actors.interfaces.cli.up.live_table import table_lines
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobRow
from tests.kits.cli.live_words import T0, ready, starting
from tests.kits.cli.terminal_kit import needs_tmux, scene, terminal
from tests.kits.control.fixtures import user

__all__ = ["scene", "terminal", "user"]

SWEEP = r"""
[groups.trial]
matrix = { lr = [3, 7, 5] }
parallel = 1
command = TRIPLE
echo "val loss 0.$lr"; echo "{\"acc\": 0.${lr}5, \"note\": \"a text\"}" > m.json
until [ $lr = 3 ] || [ -e HERE/go ]; do sleep 0.05; done
echo "val loss 0.0$lr"; until [ $lr = 3 ] || [ -e HERE/end ]; do sleep 0.05; doneTRIPLE
restart = "on-failure"
summary = "m.json"
scalars = { loss = "val loss {}" }
""".replace("TRIPLE", "'" * 3)


def trials(rows):
    """Return the words of each trial's row on the screen, without its age."""
    found = (row.split() for row in rows if re.match(r"trial-\d +\d ", row))
    return [" ".join(words[:3] + words[4:6]) for words in found]


@pytest.mark.process
@needs_tmux
def test_up_shows_the_numbers_of_running_ended_and_kept_trials_in_its_terminal(user, terminal):
    Path("cluster.toml").write_text(SWEEP.replace("HERE", os.getcwd()))
    shell = terminal(80, 24)

    shell.type('"$PY" -m cluster_reconciler up')

    rest = ["trial-0 3 succeeded 0.03 0.35", "trial-2 5 queued - -"]
    shell.wait(lambda rows: trials(rows) == ["trial-1 7 running 0.7 0.75", *rest])
    Path("go").touch()
    shell.wait(lambda rows: trials(rows) == ["trial-1 7 running 0.07 0.75", *rest])
    shell.resize(56, 24)
    shell.wait_for("hidden: acc")
    shell.press("C-c")
    shell.wait(lambda rows: rows[-1] == "$")

    shell.resize(80, 24)
    shell.type('clear; "$PY" -m cluster_reconciler up --resume')
    assert rest[0] in trials(shell.wait_for("trial-0: kept from an earlier run"))
    Path("end").touch()
    ended = shell.wait(lambda rows: rows[-1] == "$")
    assert "kept from" not in "\n".join(ended)


def row(node, *notes, **numbers):
    return {node: JobRow(node, {}, "running", None, None, numbers, notes, is_stale=False)}


def lines(nodes, numbers, width=80, height=10):
    return [line for line, _ in table_lines(nodes, numbers, T0, width=width, height=height)]


@pytest.mark.parametrize("width", [30, 31, 40, 41])
def test_a_number_is_shown_whole_or_named_below_the_table(width):
    numbers = row("t-0", loss=1.23456789e-5, acc=float("nan"), name="a text")

    heading, first, *notes = lines([ready("t-0")], numbers, width)

    fitting = (width >= 31) + (width >= 41)
    assert heading.split()[3:] == ["loss", "acc"][:fitting]
    assert first.split()[3:] == ["1.23457e-05", "nan"][:fitting]
    assert max(len(heading), len(first)) <= width
    assert len(notes) == (fitting < 2)


@pytest.mark.parametrize("width", [80, 120])
def test_six_settings_leave_room_for_the_loss_and_the_beginning_of_a_wait(width):
    values = {f"a_setting_{n}": "0.000316227766" for n in range(5)}
    nodes = [
        replace(ready("t-0"), values=values | {"seed": "1"}),
        replace(starting("t-1"), values=values | {"seed": "2"}),
    ]

    heading, first, second, hidden = lines(nodes, row("t-0", step=1234567, loss=0.25), width)

    assert {"seed", "loss", "step"} < {*heading.split()}
    assert {"1234567", "0.25"} < {*first[:width].split()}
    assert "its checks" in second[:width]
    assert hidden.startswith("hidden: a_setting_")


def test_restarts_waits_and_notes_stay_visible_beside_the_numbers():
    nodes = [replace(starting("t-0"), restarts=1), ready("t-1"), ready("t-2")]
    numbers = row("t-1", "a doubt", **{"\x1b[2J": 1}) | row("t-2", "a doubt", loss=2)

    assert lines(nodes, numbers) == [
        r"NODE  STATE       RESTARTS  AGE  \x1b[2J   loss      WAITS FOR",
        "t-0   restarting  1         1s   -         -         its checks, at most 10m",
        "t-1   running     0         1s   1         -",
        "t-2   running     0         1s   -         2",
        "t-1 and 1 more: a doubt",
    ]


def test_in_a_large_sweep_the_latest_results_come_before_the_queue():
    queued = [replace(ready(f"t-{n}"), phase="queued") for n in range(3, 10_000)]
    first = replace(ready("t-0"), result="succeeded", started_at=T0.replace(year=2025))
    second = replace(ready("t-1"), result="succeeded")

    nodes = sorted_for_display([first, second, ready("t-2"), *queued], has_numbers=True)

    shown = lines(nodes, row("t-0", loss=1), height=7)
    assert [line.split()[0] for line in shown[1:-1]] == ["t-2", "t-1", "t-0", "t-3"]
    assert shown[-1] == "and 9996 more nodes"

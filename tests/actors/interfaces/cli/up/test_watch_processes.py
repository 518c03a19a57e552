"""`up --watch` on real processes: an edited command brings new attempts, a wrong edit nothing."""

import signal
from pathlib import Path

import pytest

from tests.kits.cli.cli_watch_kit import json_lines
from tests.kits.cli.process_kit import up
from tests.kits.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.real_start]


__all__ = ["up"]

SHAPE = """\
run_id = 17
[[groups]]
group_id = "w"
role = "w"
count = 3
provider = "process"
[groups.boot]
start_swactor_command = "sleep 1000"
[groups.shape.options]
join_after = "100ms"
"""
CONVERGED = "converged: 3 of 3 nodes are running"


def running(up, command):
    """How many processes below the state directory run exactly this command."""
    words = command.replace(" ", "\0").encode() + b"\0"
    files = [Path(f"/proc/{pid}/cmdline") for pid in up.processes()]
    return sum(file.exists() and file.read_bytes() == words for file in files)


def test_up_with_the_watch_flag_replaces_nodes_after_a_command_edit_and_ignores_an_invalid_edit(
    tmp_path, up
):
    # given three nodes
    file = tmp_path / "shape.toml"
    file.write_text(SHAPE)
    watched = up(file, "--watch", "--json")
    watched.wait_for(CONVERGED)
    until(lambda: running(watched, "sleep 1000") == 3, watched.errors)
    # when the command is edited, wrongly at first
    file.write_text(SHAPE.replace('"sleep 1000"', "sleep 1001"))
    watched.wait_for("the edit was not applied")
    assert running(watched, "sleep 1000") == 3
    file.write_text(SHAPE.replace("1000", "1001"))
    until(lambda: watched.errors.count(CONVERGED) == 2, watched.errors)
    # then each node is there again, once, as its next attempt, with the new command
    assert running(watched, "sleep 1000") == 0
    until(lambda: running(watched, "sleep 1001") == 3, watched.errors)
    watched.send(signal.SIGTERM)
    assert watched.wait() == 143
    lines = json_lines(watched.out)
    why = '    boot.start_swactor_command: "sleep 1000" -> "sleep 1001"'
    plan = {
        "kept": 0,
        "added": 0,
        "removed": 0,
        "replaced": 3,
        "groups": ["~ w-0..w-2: replaced, 1 at a time", why],
    }
    shapes = [line for line in lines if line["type"] == "shape"]
    assert [(line["accepted"], line["generation"], line["plan"]) for line in shapes] == [
        (False, 1, None),
        (True, 2, plan),
    ]
    events = [line["event"] for line in lines if line["type"] == "event"]
    ready = [(each["attempt"], each["node"]) for each in events if each["kind"] == "ready"]
    assert {node for _, node in ready} == {"w-0", "w-1", "w-2"}
    assert sorted(attempt for attempt, _ in ready) == [1, 2, 3, 4, 5, 6]
    report = lines[-1]
    assert (report["generation"], report["converged"], report["drained"]) == (2, True, True)
    watched.await_nothing_left()
    assert watched.leases() == []

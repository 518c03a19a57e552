"""`plan --trace` and `replay --state` name the lost nodes that wait for their turn."""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.actors.trace import reader
from cluster_reconciler.actors.trace.format import CUT_OFF_MARKER
from tests.kits.trace.replay_kit import replay, report, trace_world
from tests.kits.trace.trace_kit import run_verb

TURN = "its turn: 1 of its group is being restarted"


@pytest.fixture(autouse=True)
def _three_lost_nodes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    world = SteppingWorld(shape(group(count=3)), retry=NO_JITTER)
    writer = trace_world(world, Path("log"), NO_JITTER)
    world.settle()
    world.provider.auto_join = False
    for node in ("g-0", "g-1", "g-2"):
        world.lose(node, "preempted")
    world.run(5)
    writer.close()
    for name, run, count in (("old", 7, 3), ("new", 7, 2), ("other", 8, 3)):
        groups = f"[{{group_id: g, role: r, count: {count}, provider: process}}]"
        Path(f"{name}.yaml").write_text(f"run_id: {run}\ngroups: {groups}\n")


def test_plan_command_with_the_trace_flag_lists_lost_nodes_that_are_waiting_for_repair():
    words = "plan", "new.yaml", "--from", "old.yaml", "--trace", "log"
    assert run_verb(*words).out.endswith(f"removed\n! g-1: preempted; waits for {TURN}\n")
    assert json.loads(run_verb(*words, "--json").out)["waiting"] == [
        {"node": "g-1", "cause": "preempted", "waits_for": TURN}
    ]


def test_replay_command_with_the_state_flag_shows_which_lost_nodes_wait_to_be_replaced():
    assert replay("log", "--state").out.count(TURN) == 2
    assert [n["waits_for"] for n in report("log", "--state").state["nodes"][1:]] == [TURN] * 2


@pytest.mark.parametrize(
    ("words", "found"),
    [
        ("new.yaml --trace log", "--trace without --from"),
        ("other.yaml --from other.yaml --trace log", "found a trace of run 7"),
        ("new.yaml --from old.yaml --trace absent", "No such file"),
        ("new.yaml --from old.yaml --trace old.yaml", "found a file that is not a trace"),
        ("new.yaml --from old.yaml --trace /dev/zero", "found a file that is not a trace"),
        ("new.yaml --from old.yaml --trace ended", "the disk was too slow"),
        ("new.yaml --from old.yaml --trace torn", "breaks off in line"),
        ("new.yaml --from old.yaml --trace altered", "altered in line"),
        ("new.yaml --from old.yaml --trace damaged", "found a trace whose line 2 cannot be read: "),
        ("new.yaml --from new.yaml --trace log", "node g-2 is only in the trace"),
        ("new.yaml --from old.yaml --trace /dev/null", "expected a trace"),
    ],
)
def test_plan_command_exits_2_for_an_unusable_trace_file(words, found, monkeypatch):
    monkeypatch.setattr(reader, "LINE_BYTES_MAX", 2**20)
    whole = Path("log").read_bytes()
    Path("ended").write_bytes(whole + CUT_OFF_MARKER)
    Path("torn").write_bytes(whole[:-20])
    Path("altered").write_bytes(whole.replace(b"preempted", b"something"))
    Path("damaged").write_bytes(whole.replace(b"\n", b"\n?", 1))
    said = run_verb("plan", *words.split())
    assert (said.code, found in said.out) == (2, True)

"""What `trace` prints for one life in which every time is known.

After a deliberate change write the goldens again, and read the difference:

    GOLDEN_TRACES=write .venv/bin/pytest tests/actors/interfaces/cli/trace/test_golden.py
"""

import re
from datetime import timedelta

import msgspec
import pytest

from cluster_reconciler.actors.driver.interfaces import StatusQuery
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.trace.document import (
    Change,
    Entry,
    HeaderEntry,
    TraceSummary,
)
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import (
    BootstrapFailed,
    BootstrapObserved,
    BootstrapStage,
    Disposition,
    Drain,
    OperationKind,
    UpdateDesired,
)
from tests.kits.driver.replies import simulated_session_id
from tests.kits.trace.goldens import compare
from tests.kits.trace.trace_kit import START, Recording, trace

pytestmark = pytest.mark.usefixtures("utc")


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """A life with something of everything."""
    run = Recording(tmp_path_factory.mktemp("life") / "run.jsonl")
    create_0, create_1 = run.begin()
    run.clock.advance(timedelta(milliseconds=1240))
    [start_0] = run.answer(create_0)
    run.clock.advance(timedelta(milliseconds=300))
    run.fail(create_1, "sold out in zone 2")
    [again_1] = run.wait(1)
    run.answer(start_0)
    checking = BootstrapObserved(
        simulated_session_id(start_0), BootstrapStage.BOOT_CHECKING, marker="gpu"
    )
    run.observe(start_0, checking)
    [hand_over] = run.join(start_0)
    run.clock.advance(timedelta(microseconds=400))
    run.answer(hand_over)
    run.tell(StatusQuery())
    run.fail(again_1, "the reply was lost", Disposition.AMBIGUOUS)
    [look_1] = run.wait(2)
    [after_1] = run.wait(130)
    run.answer(look_1)
    run.answer(create_1)
    run.tell(UpdateDesired(shape(group(count=1), generation=2, run=8)))
    run.settle([after_1])
    [destroy_0] = run.lose(create_0, "its power failed\n\x1b[31mat once")
    run.clock.advance(timedelta(seconds=61.5))
    [create_3] = run.answer(destroy_0)
    [start_3] = run.answer(create_3)
    run.answer(start_3)
    failed = BootstrapFailed(simulated_session_id(start_3), "the check `test -w .` failed")
    [cancel_3] = run.observe(start_3, failed)
    run.clock.advance(timedelta(hours=22))
    run.settle([*run.tell(Drain()), cancel_3])
    return run.close()


@pytest.mark.parametrize(
    ("golden", "words"),
    [
        ("life.txt", ""),
        ("one_operation.txt", "--operation 2,3"),
        ("one_operation.txt", "--operation op(2,3) --attempt 2 --node g-1"),
        ("summary.txt", "--summary"),
    ],
)
def test_trace_text_output_matches_the_golden_file(log, golden, words):
    said = trace(log, *words.split())
    assert (said.code, said.err) == (0, "")
    compare(golden, said.out)
    assert "\x1b" not in said.out + trace(log, "--json", *words.split()).out


def test_the_trace_node_filter_prints_only_lines_of_that_node(log):
    lines = trace(log, "--node", "g-1").out.splitlines()
    assert lines[1:] == [line for line in trace(log).out.splitlines() if " g-1 " in line]


def test_trace_json_lines_match_the_documented_schema(log):
    said = trace(log, "--json")
    header, *entries = said.out.splitlines()
    decoded = msgspec.json.decode(header, type=HeaderEntry)
    assert (decoded.run_id, decoded.nodes, decoded.seed, decoded.format) == (7, 2, 11, 3)
    assert (said.code, said.err) == (0, "")
    told = [msgspec.json.decode(line, type=Entry, strict=True) for line in entries]
    assert len(told) + 1 == len(log.read_bytes().splitlines())
    first = next(entry for entry in told if entry.operation == "op(1,1)")
    assert first == Entry(
        sequence=first.sequence, at=START + timedelta(milliseconds=1240), message="ExecutorResult",
        node="g-0", attempt=1, operation="op(1,1)", kind=OperationKind.CREATE_LEASE, what="ok",
        ok=True, seconds=1.24, text="its machine has lease_id lease-1 and can be reached",
        changes=(Change(what="stage", node="g-0", attempt=1, text="its machine can be reached"),),
    )  # fmt: skip


def test_trace_summary_json_lists_nodes_operations_and_the_slowest_call(log):
    said = trace(log, "--summary", "--json")
    summary = msgspec.json.decode(said.out, type=TraceSummary, strict=True)
    assert (said.code, said.err, said.out.count("\n")) == (0, "", 1)
    assert (summary.exit_code, summary.error, summary.run_id) == (0, None, 7)
    assert [node["node"] for node in summary.nodes] == ["g-0", "g-1"]
    assert summary.operations[1] == {
        "provider": "memory", "kind": "cancel_bootstrap", "count": 1, "failed": 0, "expired": 0,
        "mean_seconds": 79200.0, "longest_seconds": 79200.0,
    }  # fmt: skip
    slowest = {
        "provider": "memory", "seconds": 79200.0, "operation": "op(3,3)",
        "kind": "cancel_bootstrap", "node": "g-0", "attempt": 3, "result": "ok",
    }  # fmt: skip
    assert (summary.slowest[0], summary.groups[0]["slowest"]) == (slowest, slowest)


def test_trace_uses_colours_on_a_terminal_unless_disabled(log, monkeypatch):
    plain = trace(log).out
    monkeypatch.setattr(Output, "stdout_is_terminal", True)
    monkeypatch.delenv("NO_COLOR", raising=False)
    coloured = trace(log).out
    assert "-> \x1b[32mrunning\x1b[0m" in coloured
    assert re.sub(r"\x1b\[\d*m", "", coloured) == plain
    assert trace(log, "--no-color").out == plain

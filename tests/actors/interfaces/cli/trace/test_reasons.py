"""The reasons that `trace` gives: why a node stops, and what failed how often."""

from datetime import timedelta

import msgspec
import pytest

from cluster_reconciler.actors.interfaces.cli.trace.document import TraceSummary
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapFailed,
    NodeObserved,
    SafetyTick,
    UpdateDesired,
)
from tests.kits.trace.trace_kit import Recording, trace


@pytest.fixture
def record(tmp_path):
    """A recording of these groups."""
    return lambda *groups: Recording(tmp_path / "run.jsonl", shape(*groups))


def summary_of(log):
    return msgspec.json.decode(trace(log, "--summary", "--json").out, type=TraceSummary)


def test_trace_command_says_that_a_config_edit_stopped_a_node_without_showing_the_edited_secret(
    record,
):
    def wanted(password):
        return msgspec.structs.replace(group(count=1), boot=BootSpec(env={"PASSWORD": password}))

    run = record(wanted("tomato-3"))
    first = run.begin()
    run.settle(first)
    run.settle(run.lose(first[0], "its power failed"))
    run.settle(run.wait(5))
    run.settle(run.tell(UpdateDesired(shape(wanted("tomato-4"), generation=2))))
    said = trace(run.close(), "--node", "g-0").out
    stops = [line.partition("stopping")[2] for line in said.splitlines() if "stopping" in line]
    assert stops == ["", ": the wanted nodes have changed"]
    assert "tomato" not in said


def test_trace_summary_groups_failure_reasons_that_differ_only_in_numbers(record):
    run = record(group(count=4))
    effects = run.begin()
    for number, effect in enumerate(effects[:3]):
        run.fail(effect, f"lease run-{number}/w-13029f9e83d{number} is gone")
    run.fail(effects[3], "sold out")
    assert [tuple(reason.values()) for reason in summary_of(run.close()).reasons] == [
        ("retry", 3, "g-2", 3, "lease run-2/w-13029f9e83d2 is gone"),
        ("retry", 1, "g-3", 4, "sold out"),
    ]


def test_trace_summary_reports_timings_per_group(record):
    run = record(group(count=2), group("h", count=1))
    quick, also_quick, slow = run.begin()
    run.answer(quick)
    run.answer(also_quick)
    run.wait(30)
    run.answer(slow)
    summary = summary_of(run.close())
    asked = [p for p in summary.group_phases if p["phase"] == "lease_requested"]
    assert [(p["group"], p["stays"], p["longest_seconds"]) for p in asked] == [
        ("g", 2, 0.0), ("h", 1, 30.0),
    ]  # fmt: skip
    groups = [(g["group"], g["nodes"], g["slowest"]["seconds"]) for g in summary.groups]
    assert groups == [("g", 2, 0.0), ("h", 1, 30.0)]
    stays = [sum(p["stays"] for p in each) for each in (summary.group_phases, summary.phases)]
    assert stays[0] == stays[1]


def test_trace_summary_counts_unfinished_operations_among_the_slowest(record):
    run = record(group(count=2))
    quick, _hangs = run.begin()
    run.clock.advance(timedelta(seconds=50))
    run.answer(quick)
    run.clock.advance(timedelta(seconds=10))
    run.tell(SafetyTick())
    slowest = summary_of(run.close()).slowest
    assert [(one["seconds"], one["operation"], one["result"]) for one in slowest] == [
        (60.0, "op(2,1)", "in flight"), (50.0, "op(1,1)", "ok"), (10.0, "op(1,2)", "in flight"),
    ]  # fmt: skip


def test_trace_shows_the_details_of_a_repeated_failure_report_once(record):
    run = record(group(count=1))
    [first] = run.begin()
    run.settle([first])
    reason = "exited with code 3; its command: 'serve'; its last output: oh no"
    run.tell(NodeObserved("g-0", 1, BootstrapFailed(1, reason)))
    run.lose(first, reason)
    run.lose(first, reason)
    said = trace(run.close(), "--node", "g-0").out
    assert (said.count("'serve'"), said.count("oh no"), said.count("[refused")) == (1, 1, 2)
    assert "its start failed" not in said

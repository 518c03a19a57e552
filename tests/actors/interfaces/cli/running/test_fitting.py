"""What stays of a status, and of the table of a late `wait`, when not all nodes are shown."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.repeated_advice import RepeatedAdviceFilter
from cluster_reconciler.actors.interfaces.cli.running import reporting, tables
from cluster_reconciler.actors.interfaces.cli.running.fitting import (
    fit_status_to_screen,
    shorten_status,
)
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.errors import NotReady


def sweep(**counts):
    states = [state for state, count in counts.items() for _ in range(count)]
    results = {"succeeded": "succeeded", "failed": "failed"}
    nodes = tuple(
        NodeView(f"t-{n}", "t", "local", state, is_job=True, result=results.get(state))
        for n, state in enumerate(states)
    )
    return RunStatus(RunInfo("x", "1-a", "/nowhere", "running", 1), datetime.now(UTC), nodes=nodes)


@pytest.fixture(autouse=True)
def plain_hints(monkeypatch):
    for module in tables, reporting:
        monkeypatch.setattr(module, "hint", lambda _, *words: " ".join(words))


def watched(status):
    lines = fit_status_to_screen("\n".join(tables.status_lines(status, 100)), status, 100, 24)
    assert len(lines) < 24 and lines[0] == tables.run_summary_line(status)
    return lines, [line.split()[1] for line in lines if line.startswith("t-")]


def test_a_status_that_fits_is_shown_whole():
    status = sweep(succeeded=7, running=1)

    assert watched(status)[0] == "\n".join(tables.status_lines(status)).splitlines()


def test_six_settings_push_no_state_wait_or_cause_off_a_terminal():
    status = sweep(failed=2, running=1, queued=1)
    nodes = [
        replace(node, values={f"a_long_setting_{k}": str(n) for k in range(6)})
        for n, node in enumerate(status.nodes)
    ]
    nodes[0] = replace(nodes[0], exit_code=3, error="it ran out of memory")
    nodes[3] = replace(nodes[3], waits_for="one of the 2 tasks that run in parallel to end")
    status = replace(status, nodes=tuple(nodes))

    lines = [*tables.status_lines(status, 80)]

    rows = [line.split() for line in lines if line.startswith("t-")]
    assert max(map(len, lines)) <= 80
    assert all(node.state in row for node, row in zip(nodes, rows, strict=True))
    assert "3" in rows[0] and "    it ran out of memory" in lines
    assert (rows[3][-1], lines[-2]) == ("[1]", f"[1] {nodes[3].waits_for}")
    assert sum(line.startswith("hidden: a_long_setting_") for line in lines) == 2
    assert "a_long_setting_5=3" in "".join(tables.status_lines(status))


def test_a_tall_status_keeps_failed_and_running_rows_and_counts_the_others():
    lines, states = watched(sweep(succeeded=20, failed=3, running=2, queued=9))

    assert states == ["succeeded", *["failed"] * 3, "running", "running", "queued"]
    assert "not listed: 19 tasks of t, succeeded" in lines
    assert "not listed: 8 tasks of t, queued" in lines


def test_many_failures_do_not_push_out_the_running_rows():
    lines, states = watched(sweep(failed=30, running=2))

    assert states == ["failed", "running", "running"]
    assert "not listed: 29 tasks of t, failed" in lines


def test_the_counts_stay_if_the_running_rows_do_not_fit():
    lines, _ = watched(sweep(succeeded=20, running=40))

    assert lines[-2].endswith("more lines") and lines[-1] == "not listed: 19 tasks of t, succeeded"


@pytest.mark.parametrize("state", ["ended", "unattended"])
def test_without_a_reconciler_successes_and_tasks_that_have_not_begun_are_counted(state):
    # given 120 successes, of which the first is stale, and 110 failures
    status = sweep(succeeded=120, failed=110, stopped=131)
    nodes = [replace(node, attempt=1 if n <= 230 else None) for n, node in enumerate(status.nodes)]
    nodes[0] = replace(nodes[0], stale=("its outputs are gone",))
    status = replace(status, run=replace(status.run, state=state, pid=None), nodes=tuple(nodes))

    lines = [*tables.status_lines(shorten_status(status))]

    assert lines[0] == tables.run_summary_line(status)
    assert {line.split()[0] for line in lines if line.startswith("t-")} == {
        f"t-{n}" for n in range(115, 236)
    }
    assert "1 stale (its outputs are gone): t-0; see `plan --stale`" in lines
    assert lines[-4:] == [
        "not listed: 1 task of t, succeeded but stale",
        "not listed: 114 tasks of t, succeeded",
        "not listed: 125 tasks of t, stopped",
        "status t lists all tasks of that group",
    ]


def test_uncollected_tasks_that_began_after_the_last_saved_status_are_all_reported():
    status = sweep(finishing=150)
    status = replace(status, run=replace(status.run, state="unattended", pid=None))

    headline = tables.run_summary_line(shorten_status(status))

    assert headline.endswith("150 of 150 jobs ended, 150 not collected yet")


def test_a_late_wait_lists_running_nodes_first_and_says_how_many_it_leaves_out():
    late, output = NotReady("timed out", sweep(queued=30, running=1)), Mock(complete_commands=str)
    output.advice = RepeatedAdviceFilter()

    reporting.print_error(late, Mock(json=False), output, None)

    _, table, more = (call.args[0] for call in output.data.call_args_list)
    assert table.splitlines()[1].startswith("t-30 ") and more == "and 11 more"


@pytest.mark.parametrize("error", ["exited with code 1", None])
def test_the_cause_of_a_crash_loop_stands_either_in_the_table_or_in_the_warning(error):
    warning = "api keeps failing on api-0: exited with code 1; see `logs api-0`"
    node = NodeView("api-0", "api", "local", "restarting", error=error)
    status = replace(sweep(), nodes=(node,), warnings=(warning,))

    text = "\n".join(tables.status_lines(status))

    assert text.count("exited with code 1") == 1
    assert "warning: api keeps failing on api-0" in text and "; see `logs api-0`" in text

"""The output that `status NODE` shows."""

from datetime import UTC, datetime

from cluster_reconciler.actors.interfaces.cli.running.tables import _output_lines
from cluster_reconciler.actors.runs.control.api.reports import LogLine

AT = datetime(2025, 1, 1, tzinfo=UTC)


def shown(*starts):
    lines = [
        LogLine(AT, "t-0", 3, "stderr", 0, text, life)
        for life, texts in enumerate(starts)
        for text in texts
    ]
    return list(_output_lines(lines[-10:], 3))


def test_node_status_shows_output_only_once_if_the_command_printed_the_same_after_each_restart():
    assert shown("ab", "ab", "ab") == ["last output, the same in 2 starts before:", "  a", "  b"]


def test_node_status_counts_how_often_a_restarted_command_has_printed_the_same_output():
    assert shown(*["abcd"] * 4)[0] == "last output, the same in at least 2 starts before:"


def test_node_status_shows_the_output_of_each_command_start_separately_when_the_outputs_differ():
    assert shown("b", "ab", "c") == [
        "output of an earlier start (attempt 3, start 1):", "  b",
        "output of an earlier start (attempt 3, start 2):", "  a", "  b",
        "last output:", "  c",
    ]  # fmt: skip

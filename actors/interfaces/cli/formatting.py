"""Formats nodes, events and errors as text for people."""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from cluster_reconciler.actors.interfaces.cli.output import aligned_table
from cluster_reconciler.actors.reports import events
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runs.control.api.jobs import failover_text
from cluster_reconciler.actors.system.text import counted, joined_lines
from cluster_reconciler.executors.support.durations import format_seconds
from cluster_reconciler.executors.support.text import join_first_few, shortened
from cluster_reconciler.messages import WaitKind
from cluster_reconciler.messages.matrix import row_text

COLUMNS = ("NODE", "STATE", "RESTARTS", "AGE", "WAITS FOR")

STYLES = {"running": "green", "succeeded": "green", "failed": "red"}
STYLES |= dict.fromkeys(("stopped", "queued", "skipped", "cancelled", "pruned"), "dim")
"""Colours of the states.  All other states are yellow."""
_QUEUED = 3
_FINISHED = 4


def event_line(event: events.ClusterEvent, *, verbose: bool = False) -> str:
    """Format an event as `HH:MM:SS node message`, in local time.

    With `verbose`, a failure also shows the failed command and its last output.
    """
    who = event.node if event.node is not None else "cluster"
    text = event.text if verbose else event.summary
    return f"{event.at.astimezone():%H:%M:%S} {joined_lines(who)} {joined_lines(text)}"


def describe_drain_waits(status: ClusterStatus, left: timedelta) -> str:
    """Describe what the nodes are waiting for while the run shuts down, one line per reason.

    `left` is the time until the shutdown times out.
    """
    alike: dict[str, list[NodeStatus]] = {}
    for node in status.nodes:
        alike.setdefault(node.waits_for or "its turn", []).append(node)
    lines = []
    for reason, nodes in alike.items():
        names = join_first_few([node.node for node in nodes])
        longest = max(node.until - status.at if node.until else left for node in nodes)
        # Omit "at most ..." if these nodes are only queued behind other nodes, because such a wait
        # has no deadline.
        is_turn = nodes[0].wait_kind in {None, WaitKind.TURN, WaitKind.PARALLEL}
        limit = "" if is_turn else f", at most {_format_rounded_down(min(longest, left))}"
        lines.append(joined_lines(f"waiting for {names}: {reason}{limit}"))
    return "\n".join(lines)


def node_table_lines(
    nodes: Sequence[NodeStatus], now: datetime, height: int | None = None
) -> list[tuple[str, str]]:
    """Return a table of the nodes, as pairs of a line and its style.

    Nodes with errors come first, each with the cause below it.  There are at most `height` lines;
    the last one counts the nodes that do not fit.
    """
    shown = sorted_for_display(nodes)[:height]
    cells = [node_table_row(node, now, with_values=True) for node in shown]
    return style_node_table(aligned_table(COLUMNS, cells), shown, len(nodes), height)


def sorted_for_display(
    nodes: Iterable[NodeStatus], *, has_numbers: bool = False
) -> list[NodeStatus]:
    """Sort failing nodes first, then starting and running ones, then queued and finished ones.

    If the jobs have metrics, the finished ones precede the queue, with the latest first.
    """
    if not has_numbers:
        return sorted(nodes, key=_node_sort_key)

    def sort_key_with_metrics(node: NodeStatus) -> tuple[int, float]:
        """Return a sort key that moves finished jobs ahead of queued ones, latest start first."""
        rank = _node_sort_key(node)
        if rank == _FINISHED and node.started_at:
            return _QUEUED, -node.started_at.timestamp()
        return rank, 0

    return sorted(nodes, key=sort_key_with_metrics)


def style_node_table(
    table: str, shown: Sequence[NodeStatus], total: int, height: int | None
) -> list[tuple[str, str]]:
    """Split a table of nodes into (line, style) pairs, and add each node's error below its row.

    `table` has a row for each node in `shown`.  `total` also counts the nodes that have no row.
    """
    heading, *rows = table.splitlines()
    lines, shown_count = [(heading, "dim")], 0
    for node, row in zip(shown, rows, strict=True):
        if height is not None and len(lines) + 3 > height:
            break
        shown_count += 1
        lines.append((row, STYLES.get(_displayed_state(node), "yellow")))
        if node.desired and (trouble := _describe_node_failure(node)):
            lines.append((f"    {joined_lines(trouble)}", "red"))
    if shown_count < total:
        lines.append((f"and {counted(total - shown_count, 'more node')}", "dim"))
    return lines


def _describe_node_failure(node: NodeStatus) -> str:
    """Return the cause of a node's failure and any details of its failover, or "" if none."""
    parts = []
    if node.failover and (node.failover.has_details_to_show or not node.result):
        parts.append(failover_text(node.failover, is_job=node.is_job))
    if cause := node.verdict or node.last_error:
        parts.insert(0, events.short_failure_cause(cause))
    return "; ".join(filter(None, parts))


def _displayed_state(node: NodeStatus) -> str:
    """Return the node's state for the table, which is "failed" if it will not be restarted."""
    return "failed" if node.wait_kind is WaitKind.GIVEN_UP else events.shown_state(node)


def _node_sort_key(node: NodeStatus) -> int:
    """Return a sort key that puts failing nodes first, and finished nodes last."""
    if (node.last_error is not None or node.result == "failed") and node.desired:
        return 0
    if node.failover and node.failover.awaits:
        return 0
    if node.result or node.phase == "queued":
        return _FINISHED if node.result else _QUEUED
    return 2 if events.state_word(node) == "running" else 1


def node_table_row(node: NodeStatus, now: datetime, *, with_values: bool) -> tuple[str, ...]:
    """Return the node's row in the status table, with a cell for each of `COLUMNS`.

    With `with_values`, the node's name is followed by its sweep settings.
    """
    age = "-" if node.started_at is None else _format_rounded_down(now - node.started_at)
    if node.result or node.phase == "queued":
        age = _format_rounded_down(node.duration) if node.duration else "-"
    waits = node.pruned.details if node.pruned else node.waits_for or ""
    if waits and node.until is not None:
        waits += f", at most {_format_rounded_down(node.until - now)}"
    name: str = node.node
    if with_values and node.values:
        name += f" {shortened(row_text(node.values), 40)}"
    return joined_lines(name), _displayed_state(node), str(node.restarts), age, joined_lines(waits)


def _format_rounded_down(span: timedelta) -> str:
    """Format a duration, rounded down to whole seconds but to no less than one second."""
    return format_seconds(int(span.total_seconds()))

"""Formats nodes, events and errors as text for people."""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from cluster_reconciler.actors.cli.output import aligned
from cluster_reconciler.actors.control.api.jobs import failover_text
from cluster_reconciler.actors.reports import events
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.system.text import counted, joined_lines
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.text import shortened, some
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


def drain_waits(status: ClusterStatus, left: timedelta) -> str:
    """Describe what the nodes are waiting for while the run shuts down, one line per reason.

    `left` is the time until the shutdown times out.
    """
    alike: dict[str, list[NodeStatus]] = {}
    for node in status.nodes:
        alike.setdefault(events.waits_for(node) or "its turn", []).append(node)
    lines = []
    for reason, nodes in alike.items():
        names = some([node.node for node in nodes])
        longest = max(node.until - status.at if node.until else left for node in nodes)
        # A wait behind other nodes has no time limit of its own.
        is_turn = nodes[0].wait_kind in {None, WaitKind.TURN, WaitKind.PARALLEL}
        limit = "" if is_turn else f", at most {_seconds(min(longest, left))}"
        lines.append(joined_lines(f"waiting for {names}: {reason}{limit}"))
    return "\n".join(lines)


def node_lines(
    nodes: Sequence[NodeStatus], now: datetime, height: int | None = None
) -> list[tuple[str, str]]:
    """Return a table of the nodes, as pairs of a line and its style.

    Nodes with errors come first, each with the cause below it.  There are at most `height` lines;
    the last one counts the nodes that do not fit.
    """
    shown = in_display_order(nodes)[:height]
    cells = [node_cells(node, now, with_values=True) for node in shown]
    return styled_lines(aligned(COLUMNS, cells), shown, len(nodes), height)


def in_display_order(nodes: Iterable[NodeStatus], *, has_numbers: bool = False) -> list[NodeStatus]:
    """Sort failing nodes first, then starting and running ones, then queued and finished ones.

    If the jobs have numbers, the finished ones precede the queue, with the latest first.
    """
    if not has_numbers:
        return sorted(nodes, key=_display_order)

    def order(node: NodeStatus) -> tuple[int, float]:
        rank = _display_order(node)
        if rank == _FINISHED and node.started_at:
            return _QUEUED, -node.started_at.timestamp()
        return rank, 0

    return sorted(nodes, key=order)


def styled_lines(
    table: str, shown: Sequence[NodeStatus], total: int, height: int | None
) -> list[tuple[str, str]]:
    """Add styles and causes to a `table` with a row for each node in `shown`, as in `node_lines`.

    `total` also counts the nodes that have no row.
    """
    heading, *rows = table.splitlines()
    lines, shown_count = [(heading, "dim")], 0
    for node, row in zip(shown, rows, strict=True):
        if height is not None and len(lines) + 3 > height:
            break
        shown_count += 1
        lines.append((row, STYLES.get(_state(node), "yellow")))
        if node.desired and (trouble := _trouble(node)):
            lines.append((f"    {joined_lines(trouble)}", "red"))
    if shown_count < total:
        lines.append((f"and {counted(total - shown_count, 'more node')}", "dim"))
    return lines


def _trouble(node: NodeStatus) -> str:
    parts = []
    if node.failover and (node.failover.is_news or not node.result):
        parts.append(failover_text(node.failover))
    if cause := node.verdict or node.last_error:
        parts.insert(0, events.cause_of(cause))
    return "; ".join(filter(None, parts))


def _state(node: NodeStatus) -> str:
    return "failed" if node.wait_kind is WaitKind.GIVEN_UP else events.shown_state(node)


def _display_order(node: NodeStatus) -> int:
    """Return a sort key that puts failing nodes first, and finished nodes last."""
    if (node.last_error is not None or node.result == "failed") and node.desired:
        return 0
    if node.failover and node.failover.awaits:
        return 0
    if node.result or node.phase == "queued":
        return _FINISHED if node.result else _QUEUED
    return 2 if events.state_word(node) == "running" else 1


def node_cells(node: NodeStatus, now: datetime, *, with_values: bool) -> tuple[str, ...]:
    """Return the node's cell for each of `COLUMNS`.  `with_values` adds settings to its name."""
    age = "-" if node.started_at is None else _seconds(now - node.started_at)
    if node.result or node.phase == "queued":
        age = _seconds(node.duration) if node.duration else "-"
    waits = node.pruned.details if node.pruned else events.waits_for(node)
    if waits and node.until is not None:
        waits += f", at most {_seconds(node.until - now)}"
    name: str = node.node
    if with_values and node.values:
        name += f" {shortened(row_text(node.values), 40)}"
    return joined_lines(name), _state(node), str(node.restarts), age, joined_lines(waits)


def _seconds(span: timedelta) -> str:
    return format_duration(timedelta(seconds=max(1, int(span.total_seconds()))))

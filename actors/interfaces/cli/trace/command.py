"""`trace` prints the log of a run; `replay` checks that the driver still makes the same decisions.

Both feed the trace, line by line, to a new driver (`Replay`).  The driver's response to each line
becomes an `Entry`.  `trace` prints or summarises the requested entries, and `replay` prints how
they compare with the recorded run.  `trace --timeline` draws the responses instead.
"""

import os
import re
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, nullcontext, suppress
from itertools import takewhile
from pathlib import Path

from msgspec import Struct, convert
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.interfaces.cli.formatting import node_table_lines
from cluster_reconciler.actors.interfaces.cli.output import Output, as_json
from cluster_reconciler.actors.interfaces.cli.trace import document
from cluster_reconciler.actors.interfaces.cli.trace.document import Change, Entry, build_trace_entry
from cluster_reconciler.actors.interfaces.cli.trace.summary import TraceStatistics
from cluster_reconciler.actors.interfaces.cli.trace.timeline_file import open_timeline_file
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.system.text import joined_lines
from cluster_reconciler.actors.trace.format import TraceError, TraceHeader
from cluster_reconciler.actors.trace.reader import (
    TraceItem,
    parse_trace_lines,
    read_trace,
    read_trace_line,
)
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.actors.trace.timeline import Timeline
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import is_lost
from cluster_reconciler.messages import ShapeRefused

DIFFERS = 1
POLL_S = 0.1
BEFORE, REMEMBERED = 10, 10_000
"""The limits on the context that `replay` prints when it diverges from the trace: how many
preceding messages to show, and how many to search for the affected node's history.
"""
ADVICE = "replay the unedited trace, with version {}; if it still differs, please report it"


def trace(options: Options, output: Output) -> int:
    """Run the `trace` or `replay` subcommand, and return the exit code.

    The code is 1 if the replay diverges from the recorded trace, and 2 if the trace cannot be read.
    """
    replays = options.verb == "replay"
    try:
        if replays:
            return _replay_and_compare(options, output)
        if options.timeline is not None:
            return _write_timeline(options, options.timeline, output)
        with ExitStack() as cleanup:
            return _print_trace(options, output, cleanup)
    except (OSError, ShapeRefused) as error:
        text = joined_lines(f"{options.log} cannot be read: {getattr(error, 'strerror', error)}")
    except TraceError as error:
        text = joined_lines(str(error))
    if output.failure is None:
        output.inform(text)
    if options.json:
        report = document.ReplayReport if replays else document.TraceSummary
        output.data(as_json(report(str(options.log), exit_code=INVALID, error=text)))
    return INVALID


replay = trace


def _print_item(item: Struct, options: Options, output: Output) -> None:
    """Print a trace entry or a report on stdout, as text or, with `--json`, as JSON."""
    text = as_json(item) if options.json else str(item)
    if text:
        output.data(text if output.stdout_has_colour else re.sub(r"\x1b\[\d*m", "", text))


def _print_trace(options: Options, output: Output, cleanup: ExitStack) -> int:
    """Print the entries of a trace file that match the filter options, and return the exit code.

    With `--summary`, print statistics about those entries instead.  They are collected in a
    database that stays open until the caller closes `cleanup`.
    """
    wanted = {name: getattr(options, name) for name in ("node", "attempt", "operation")}
    log = options.log
    found = not any(wanted.values())
    summary = None
    goes_on = True
    with suppress(KeyboardInterrupt) if options.follow else nullcontext():
        while goes_on:
            items = (
                parse_trace_lines(log, _follow_lines(log, output))
                if options.follow
                else read_trace(log)
            )
            header, replay = _start_replay(items, quick=True)
            if options.summary:
                # Discard any earlier statistics.  With `--follow`, this loop repeats for each new
                # run, and the summary covers only the latest run.
                cleanup.close()
                summary = cleanup.enter_context(closing(TraceStatistics(header, replay)))
            if not (summary and options.json):
                _print_item(header, options, output)
            for replayed in replay.run(takewhile(lambda _: output.failure is None, items)):
                entry = _filter_entry(build_trace_entry(replayed), wanted)
                found = found or entry is not None
                if entry and summary:
                    summary.add(entry, replayed.changes)
                elif entry:
                    _print_item(entry, options, output)
            if output.failure is not None:
                return DONE
            if replay.torn:
                output.inform(joined_lines(replay.torn))
            if replay.difference:
                output.inform(
                    joined_lines(
                        "the replay differs from the trace, "
                        f"so this output may be wrong from {replay.difference}"
                    )
                )
            goes_on = options.follow and log.exists()
    if summary:
        _print_item(summary.report(str(log)), options, output)
    if not found:
        output.inform("nothing matches")
    return DONE


def _write_timeline(options: Options, path: Path, output: Output) -> int:
    """Draw a trace file as a timeline in `path`, and return the exit code."""
    for flag in ("json", "follow", "summary", "attempt", "operation"):
        if (value := getattr(options, flag)) is not None and value is not False:
            raise TraceError(f"--timeline cannot be combined with --{flag}; leave one of them out")
    items = read_trace(options.log)
    header, replay = _start_replay(items, quick=True)
    with open_timeline_file(path) as file:
        timeline = Timeline(replay, header.started_at, file.write, options.node)
        for replayed in replay.run(items):
            timeline.add(replayed)
        timeline.finish()
        if options.node is not None and not timeline.has_nodes:
            raise TraceError(f"{options.log} shows no node {options.node}; check --node")
    if replay.torn:
        output.inform(joined_lines(replay.torn))
    if replay.altered_line:
        output.alert(
            f"the timeline may be wrong: line {replay.altered_line} of the trace was altered"
        )
    if replay.difference:
        cause = f"the replay differs from the trace at {replay.difference}"
        output.alert(joined_lines(f"the timeline may be wrong: {cause}"))
    output.inform_escaped(f"wrote {path}; open it in Perfetto (https://ui.perfetto.dev)")
    return DIFFERS if timeline.is_doubtful else DONE


def _follow_lines(log: Path, output: Output) -> Iterator[bytes]:
    """Yield whole lines as they are written, until the file is removed or replaced."""
    with log.open("rb") as file:
        line, is_there = b"", True
        while is_there and output.failure is None:
            with suppress(FileNotFoundError):
                is_there = False
                is_there = os.path.samefile(log, file.fileno())
            while (line := read_trace_line(log, file, line)).endswith(b"\n"):
                yield line
                line = b""
            output.check_stdout_closed()
            time.sleep(POLL_S)


def _start_replay(
    items: Iterator[TraceItem], *, quick: bool
) -> tuple[document.HeaderEntry, Replay]:
    """Consume the trace's header from `items`, and return it with a `Replay` for the rest of the
    trace.
    """
    first = next(items)
    if not isinstance(first, TraceHeader):
        raise TraceError(getattr(first, "reason", "the file's first line is not a trace header"))
    shape = first.shape
    sizes = {"groups": len(shape.groups), "nodes": sum(group.count for group in shape.groups)}
    known = asdict(shape) | asdict(first) | sizes | {"format": first.version}
    header = convert(known, document.HeaderEntry)
    return header, Replay(first, quick=quick)


def _filter_entry(entry: Entry, wanted: Mapping[str, object]) -> Entry | None:
    """Return the part of a trace entry that matches a filter such as `{"node": "web-0"}`, or None
    if no part does.

    An entry is a message and the changes that it caused.  If the message matches, the whole entry
    is returned.  Otherwise only the matching changes are kept.  A value of None in `wanted` matches
    anything.
    """

    def matches(change: Change) -> bool:
        """Return whether a trace item has the node, attempt or operation that the filter wants."""
        return all(value in (None, getattr(change, name)) for name, value in wanted.items())

    if matches(entry):
        return entry
    changes = tuple(filter(matches, entry.changes))
    return replace(entry, changes=changes) if changes else None


def _replay_and_compare(options: Options, output: Output) -> int:
    """Replay a trace file, print whether its decisions are repeated, and return the exit code."""
    items = read_trace(options.log)
    header, replay = _start_replay(items, quick=False)
    entries = map(build_trace_entry, replay.run(items, options.until))
    matching = filter(None, (_filter_entry(entry, {"node": options.node}) for entry in entries))
    latest = deque(matching, REMEMBERED)
    status, difference = replay.status, replay.difference
    known = replay.state.nodes
    nodes = [n for n in status.nodes if n.node in known and options.node in (None, n.node)]
    state = asdict(status) | {
        "nodes": [_node_state_row(node, known[node.node]) for node in nodes],
        "sequence": replay.sequence,
        "next_attempt": replay.state.next_attempt_id,
    }
    about = options.node or (difference and difference.node)
    equal = difference is None and replay.altered_line is None
    fields = {
        "file": str(options.log),
        "exit_code": DONE if equal else DIFFERS,
        "equal": equal,
        "ended_at": status.at,
        "nodes": len(known),
        "ready": sum(node.record.ready for node in known.values()),
        "advice": None if equal else ADVICE.format(header.versions.get("cluster-reconciler")),
        "until": options.until,
        "state": state if options.state else None,
        "before": tuple(latest)[-BEFORE:] if difference else (),
        "story": tuple(
            entry for entry in latest if about and _filter_entry(entry, {"node": about})
        ),
    }
    # Fill the report's remaining fields from the attributes of the same name in `header` and
    # `replay`.
    report = convert(asdict(header) | vars(replay) | fields, document.ReplayReport)
    if not options.json:
        shown = {entry.sequence: entry for entry in (*report.story, *report.before)}
        for _, entry in sorted(shown.items()):
            _print_item(entry, options, output)
        if options.state:
            table = (line for line, _ in node_table_lines(nodes, status.at))
            output.data("\n".join([f"after message {replay.sequence}:", *table]))
    _print_item(report, options, output)
    if options.node is not None and not latest:
        output.inform("nothing matches")
    return report.exit_code


def _node_state_row(status: NodeStatus, node: ManagedNode) -> document.Row:
    """Return the status of a node as a JSON object, with the driver's internal fields added."""
    record, pending, retry, progress = node.record, node.pending, node.retry, node.progress
    return asdict(status) | {
        "waits_for": status.waits_for if is_lost(node) else progress and progress.wait,
        "pending": pending and str(pending.id),
        "pending_kind": pending and pending.kind,
        "adopt_only": pending is not None and pending.adopt_only,
        "deadline": pending and pending.deadline,
        "next_operation": node.next_operation_sequence,
        "failures": retry.consecutive_failures,
        "next_effect_at": retry.next_effect_at,
        "restart_at": retry.restart_at,
        "wait_deadline": progress and progress.deadline,
        "ambiguous": retry.ambiguous_operation and str(retry.ambiguous_operation),
        "session": node.active_bootstrap,
        "swactor_id": record.swactor and record.swactor.swactor_id,
        "ready_at": node.ready_at,
        "failed_at": record.failed_at,
        "deleting_since": node.deleting_since,
    }

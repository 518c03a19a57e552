"""Reads from the trace of a run which lost nodes wait for their restart, and why."""

from collections import deque
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID
from cluster_reconciler.actors.reports.events import short_failure_cause
from cluster_reconciler.actors.runs.shape_files.faults import Fault
from cluster_reconciler.actors.runs.shape_files.plans import PlanReport, WaitingNode
from cluster_reconciler.actors.trace.format import TraceError, TraceHeader
from cluster_reconciler.actors.trace.reader import NoTrace, UnreadableLine, read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.decider.state import is_lost
from cluster_reconciler.messages import ShapeRefused

_HINT = "name the file that the running `up --trace` writes, or leave --trace out"


def with_pending_restarts(report: PlanReport, log: Path) -> PlanReport:
    """Add to the `plan` subcommand's `report` the failed nodes that are waiting to be restarted.

    They are found by replaying the trace file `log`.  If that fails, return an error report
    instead.
    """
    try:
        replay = _replay_trace(log, report)
    except (OSError, ShapeRefused, TraceError) as error:
        fault = Fault(
            str(log), "a trace of the run of --from", _describe_trace_error(error), hint=_HINT
        )
        return PlanReport(report.new, report.old, False, INVALID, (fault,), report.warnings)
    # Report only the failed nodes that the plan leaves untouched.  If the plan removes, replaces or
    # restarts a node, the node's pending restart no longer applies.
    kept = {node.node for node in report.nodes if node.change == "kept" and not node.restarted}
    lost = {name for name, node in replay.state.nodes.items() if name in kept and is_lost(node)}
    waiting = tuple(
        WaitingNode(node.node, short_failure_cause(node.last_error or ""), node.waits_for or "")
        for node in replay.status.nodes
        if node.node in lost and node.waits_for
    )
    return replace(report, waiting=waiting)


def _describe_trace_error(error: Exception) -> str:
    """Return a phrase for why a trace file is unusable, such as "a file that is not a trace".

    The phrase completes the error message "expected a trace, found ...".
    """
    if isinstance(error, NoTrace):
        return "a file that is not a trace"
    if isinstance(error, OSError):
        return f"no file to read ({error.strerror})"
    return f"a trace whose {error.fault}" if isinstance(error, UnreadableLine) else str(error)


def _replay_trace(log: Path, report: PlanReport) -> Replay:
    """Replay the trace file given to `plan --trace`, to recover the recorded run's last state.

    Raises TraceError if the trace is damaged, or does not match the run in `report`.
    """
    if report.old is None:
        raise TraceError(
            "--trace without --from; add --from FILE, the shape file that the traced run used"
        )
    items = read_trace(log)
    header = next(items)
    if not isinstance(header, TraceHeader):
        raise TraceError("a trace file with no header in its first line")
    if header.shape.run_id != report.run_id:
        raise TraceError(f"a trace of run {header.shape.run_id} instead of run {report.run_id}")
    replay = Replay(header, quick=True)
    deque(replay.run(items), maxlen=0)
    if replay.altered_line is not None:
        raise TraceError(f"a trace file that was altered in line {replay.altered_line}")
    if replay.difference is not None:
        raise TraceError(
            "a trace whose replay differs from the recorded run (run `replay` to see where)"
        )
    if replay.torn is not None:
        raise TraceError(f"a trace file whose end is cut off ({replay.torn})")
    _require_same_nodes(replay, report)
    return replay


def _require_same_nodes(replay: Replay, report: PlanReport) -> None:
    """Raise TraceError unless the trace has the same nodes as the old shape file given to `plan`.

    Only node names are compared.  Node settings might not match, because secrets are redacted in a
    trace.
    """
    traced = {node.node for node in replay.status.nodes if node.desired}
    old = {node.node for node in report.nodes if node.change != "added"}
    if old and not traced:
        raise TraceError("a trace of a run that has ended, or whose shape declares no nodes")
    if differ := old ^ traced:
        node = min(differ)
        raise TraceError(
            f"a trace of another shape: node {node} is only in "
            f"{'the --from file' if node in old else 'the trace'}"
        )

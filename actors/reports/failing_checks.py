"""Reports on running nodes whose `ready` check is failing, for the status and the events."""

from collections.abc import Iterator
from datetime import datetime

from cluster_reconciler.actors.reports.event_kinds import EventDraft, EventKind
from cluster_reconciler.actors.reports.reasons import short_failure_cause
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider import ClusterState, ExpandedShape, ManagedNode
from cluster_reconciler.decider.changes import is_held_by_check
from cluster_reconciler.decider.retry import later
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId

HELD_WAIT = "its `ready` check to pass again, which its trial needs"


def trial_check_deadline(node: ManagedNode) -> datetime | None:
    """Return when the node is restarted at the latest if the check of its trial keeps failing."""
    ready, failing, due = node.record.desired.boot.ready, node.failing_check, node.check_due_after
    if not (ready and failing and due and node.ready_at) or failing.is_unknown:
        return None
    return max(later(failing.since, ready.timeout), later(node.ready_at, due))


def _held_trial_advice(node: ManagedNode) -> str:
    """Say how long the failing check of a node on trial is tried, and how to end the wait."""
    limits = []
    if ready := node.record.desired.boot.ready:
        if trial_check_deadline(node):
            limits.append(f"for {format_duration(ready.timeout)} (ready.timeout)")
        if ready.every and node.failing_check and not node.failing_check.is_unknown:
            limits.append(f"{ready.failures} times in a row (ready.failures)")
    restart = f", and it is restarted if the check fails {' or '.join(limits)}" if limits else ""
    return (
        f"{node.record.logical_node_id} stays on trial until the check passes{restart}; "
        "if an edit caused this, undo the edit and run `apply`"
    )


def failing_check_warnings(state: ClusterState, desired: ExpandedShape) -> Iterator[str]:
    """Yield a warning for each group with running nodes whose latest check has failed.

    A machine that does not answer has its own warning.
    """
    failing: dict[NodeGroupId, dict[LogicalNodeId, str]] = {}
    for name, node in state.nodes.items():
        if node.failing_check and not node.failing_check.is_unknown and node.record.ready:
            failing.setdefault(node.record.group_id, {})[name] = node.failing_check.fault
    for faults in failing.values():
        first, fault = next(iter(faults.items()))
        held = [n for n in faults if is_held_by_check(state.nodes[n], state, desired)]
        advice = f"; {_held_trial_advice(state.nodes[held[0]])}" if held else ""
        yield (
            f"the `ready` check of {short_name_list([*faults])} does not pass: "
            f"{short_failure_cause(fault)}; see `logs {first}`{advice}"
        )


def held_trial_event(
    old: ManagedNode, new: ManagedNode, state: ClusterState, desired: ExpandedShape
) -> EventDraft | None:
    """Return an event if the node's check has begun or ceased to keep it on trial.

    Other failed checks appear only in the status and the node's log, since they may be frequent.
    """
    was_held = is_held_by_check(old, state, desired)
    if new.failing_check is None:
        passes = was_held and new.record.ready
        return EventDraft(EventKind.PROGRESS, "passes its `ready` check again") if passes else None
    if was_held or not is_held_by_check(new, state, desired):
        return None
    cause = short_failure_cause(new.failing_check.fault)
    text = f"does not pass its `ready` check ({cause})"
    return EventDraft(EventKind.WARNING, f"{text}; {_held_trial_advice(new)}")

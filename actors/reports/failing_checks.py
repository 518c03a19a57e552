"""Reports on running nodes whose `ready` check is failing, for the status and the events."""

from collections.abc import Iterator

from cluster_reconciler.actors.reports.event_kinds import EventDraft, EventKind
from cluster_reconciler.actors.reports.reasons import short_failure_cause
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider import ClusterState, ExpandedShape, ManagedNode
from cluster_reconciler.decider.changes import is_held_by_check
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId

HELD_WAIT = "its `ready` check to pass again, or to fail often enough for a restart"


def failing_check_warnings(state: ClusterState) -> Iterator[str]:
    """Yield a warning for each group with running nodes whose latest check has failed.

    A machine that does not answer has its own warning.
    """
    failing: dict[NodeGroupId, dict[LogicalNodeId, str]] = {}
    for name, node in state.nodes.items():
        if node.failing_check and not node.failing_check.is_unknown and node.record.ready:
            failing.setdefault(node.record.group_id, {})[name] = node.failing_check.fault
    for faults in failing.values():
        first, fault = next(iter(faults.items()))
        yield (
            f"the `ready` check of {short_name_list([*faults])} does not pass: "
            f"{short_failure_cause(fault)}; see `logs {first}`"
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
    return EventDraft(EventKind.WARNING, f"{text}; until it does, its min_healthy_time cannot end")

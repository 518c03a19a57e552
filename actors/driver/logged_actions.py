"""Completes a message's record in the mailbox log with what the driver has done about it."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.outputs import Defect, Expire, Output, Reply
from cluster_reconciler.actors.system.mailbox import LoggedAction, MailboxRecord
from cluster_reconciler.decider import BeginDelete, Conclude, Dispatch, NodeAction, Reap
from cluster_reconciler.messages import DeadlineDue, LogicalNodeId, Refusal, RunPass, kind_of


def completed_record(
    record: MailboxRecord, message: object, outputs: Sequence[Output], driver: Driver
) -> MailboxRecord:
    """Return `record` with the result of `driver.handle(message)`, which returned `outputs`."""
    if driver.refusal is not None:
        return refused_record(record, driver.refusal)
    for output in outputs:
        if isinstance(output, Defect | Reply) and output.error is not None:
            return failed_record(record, output.error)
    actions: tuple[LoggedAction, ...] = ()
    if type(message) is RunPass and (plan := driver.planning.latest):
        actions = tuple(_logged(action, driver) for action in plan.actions)
    elif type(message) is DeadlineDue:
        actions = tuple(_missed_deadlines(outputs, driver))
    return replace(record, accepted=True, actions=actions)


def refused_record(record: MailboxRecord, refusal: Refusal) -> MailboxRecord:
    """Return the record of a message that was refused."""
    if refusal is Refusal.MALFORMED:
        # Any field of such a message may hold any text, which could be secret.
        record = replace(record, attempt=None, operation=None, outcome="")
    return replace(record, accepted=False, refusal=refusal)


def failed_record(record: MailboxRecord, error: BaseException) -> MailboxRecord:
    """Return the record of a message whose handling has raised `error`."""
    return replace(record, accepted=False, raised=type(error).__name__)


def _logged(action: NodeAction, driver: Driver) -> LoggedAction:
    """Return the log's form of an action that has just been applied."""
    kind, name = type(action).__name__, action.node
    if type(action) is Dispatch:
        operation = action.effect.operation
        call = kind_of(action.effect.command)
        return LoggedAction(kind, name, operation.attempt, operation, call)
    if type(action) is Reap:
        return LoggedAction(kind, name, action.expected_attempt)
    node, detail = driver.state.nodes.get(name), ""
    if type(action) is Conclude:
        detail = action.result
    elif type(action) is BeginDelete:
        detail = _why_deleted(name, driver)
    return LoggedAction(kind, name, node.attempt if node else None, None, detail)


def _why_deleted(name: LogicalNodeId, driver: Driver) -> str:
    """Return a code for the reason why the node's cleanup has begun."""
    desired, node = driver.desired, driver.state.nodes[name]
    if (driver.draining and driver.state.account.used_up) or desired.is_unfunded(
        node.record.desired
    ):
        return "budget_spent"
    if name in desired.stopped:
        return "cancelled" if desired.is_cancelled(name) else "stopped"
    if name not in desired.nodes:
        return "removed"
    if node.life and node.life.result:
        return "finished"
    return "failed" if node.record.failed_at else "released"


def _missed_deadlines(outputs: Sequence[Output], driver: Driver) -> Iterator[LoggedAction]:
    """Yield the provider calls and the waits that a `DeadlineDue` has found overdue."""
    nodes = driver.state.nodes
    for output in outputs:
        if type(output) is Expire and (pending := nodes[output.node].pending):
            yield LoggedAction("Expire", output.node, pending.id.attempt, pending.id, pending.kind)
    # After a suspension, the changed nodes are those whose deadlines were postponed.
    for name in () if driver.stood_still else sorted(driver.touched & nodes.keys()):
        yield LoggedAction("Expire", name, nodes[name].attempt, None, "wait")

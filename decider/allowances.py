"""The time that a node's own settings add to the deadlines of the retry policy.

The provider enforces these settings itself and reports a more precise reason, so the decider's
deadline must not expire first.  Default settings add no time, so that the deadlines recorded in
older traces stay valid.
"""

from datetime import datetime, timedelta

from cluster_reconciler.decider.retry import deadline_after, later
from cluster_reconciler.decider.state import (
    JOIN,
    ManagedNode,
    ProgressDeadline,
    lifecycle_of,
    may_prove_ready,
    starts_without_reconciler,
)
from cluster_reconciler.messages import BootstrapStage, RetryPolicy
from cluster_reconciler.messages.boot import (
    DEFAULT_STOP_TIME,
    KILL_TIME,
    NO_TIME,
    ready_check_timeout,
    verify_commands_timeout,
)

QUEUE_ALLOWANCE = timedelta(days=3650)
"""The startup timeout of a node whose machine may wait in a queue, such as Slurm's.  Ten years
stand for "no timeout".
"""
_VERIFIED = frozenset({BootstrapStage.SWACTOR_STARTING, BootstrapStage.WAITING_FOR_SWACTOR_JOIN})


def extra_startup_timeout(node: ManagedNode) -> timedelta:
    """Return the extra time to add to a node's startup timeout.

    It covers the slow steps that may still lie ahead: a scheduler's queue, the setup script,
    `install`, or the readiness checks.  Some providers report no progress, so a step counts until
    it is known to be over.
    """
    record = node.record
    boot = record.desired.boot
    if record.swactor is None and starts_without_reconciler(node):
        return QUEUE_ALLOWANCE
    if node.life is not None and node.life.is_setup:
        return lifecycle_of(node).time_to_set_up
    if record.swactor is not None:
        return NO_TIME
    has_checks = boot.ready is not None or boot.verify_time is not None
    if record.bootstrap is not None and record.bootstrap.furthest_stage in _VERIFIED:
        return ready_check_timeout(boot) if has_checks else NO_TIME
    checks = verify_commands_timeout(boot) + ready_check_timeout(boot) if has_checks else NO_TIME
    return checks + (boot.lifecycle.time_to_install if boot.lifecycle else NO_TIME)


def extra_stop_timeout(node: ManagedNode) -> timedelta:
    """Return how much to extend the timeout for stopping the node or destroying its machine.  This
    is zero unless the node has a custom `stop_time`.
    """
    stop_time = node.record.desired.boot.stop_time
    return NO_TIME if stop_time == DEFAULT_STOP_TIME else stop_time + KILL_TIME


def join_deadline(node: ManagedNode, now: datetime, retry: RetryPolicy) -> ProgressDeadline:
    """Return a new deadline by which the starting node must have joined the swarm (the set of nodes
    known to be alive).
    """
    deadline = deadline_after(now, retry.join_timeout, retry)
    if more := extra_startup_timeout(node):
        deadline = later(deadline, more)
    if node.attach_until is not None and may_prove_ready(node):
        deadline = max(deadline, node.attach_until)
    return ProgressDeadline(JOIN, deadline)

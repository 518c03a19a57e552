"""Describes what nodes are waiting for, and when their configured time limits end.

The state holds only the decider's deadlines, which are later than the configured limits.  The start
of a wait is calculated backwards from those deadlines.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

from cluster_reconciler.decider import ExpandedShape, ManagedNode
from cluster_reconciler.decider.allowances import extra_startup_timeout, extra_stop_timeout
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.messages import (
    BootstrapStage,
    LogicalNodeId,
    OperationKind,
    ReadyCheck,
    RetryPolicy,
    WaitKind,
)
from cluster_reconciler.messages.boot import (
    KILL_TIME,
    ready_check_for_node,
    verify_commands_timeout,
)

_STOPS = frozenset(
    {OperationKind.CANCEL_BOOTSTRAP, OperationKind.STOP_COMMAND, OperationKind.DESTROY_LEASE}
)


class ShownWait(NamedTuple):
    """What a node is waiting for, and until when, as shown in the status.

    `what` completes the phrase "waits for", as in "its restart after a failure".
    """

    what: str | None
    until: datetime | None = None
    kind: WaitKind | None = WaitKind.OTHER


NO_WAIT = ShownWait(None, None, None)


def restart_wait(until: datetime | None) -> ShownWait:
    """Return the status description of a failed node that waits to be restarted at `until`."""
    return ShownWait("its restart after a failure", until, WaitKind.RESTART)


def dependency_wait(named: Iterable[LogicalNodeId], desired: ExpandedShape) -> ShownWait:
    """Return the wait of a node that needs the addresses of the `named` nodes."""
    names = (f"{name} (stopped)" if name in desired.stopped else name for name in named)
    return ShownWait(" and ".join(names) + " to be running", None, WaitKind.NAMED_NODES)


def startup_wait(
    node: ManagedNode, now: datetime, retry: RetryPolicy
) -> tuple[str, datetime | None]:
    """Return what a starting node is waiting for, such as an open port, and the time at which that
    wait times out.

    The time is None if the wait has no timeout of its own.
    """
    boot, facts = node.record.desired.boot, node.record.bootstrap
    stage = facts.last_stage if facts is not None else None
    if stage is BootstrapStage.BOOT_CHECKING:
        text, limit = "its checks", verify_commands_timeout(boot)
    elif stage is BootstrapStage.SWACTOR_STARTING and boot.ready is not None:
        ready = ready_check_for_node(boot.ready, node.record.logical_node_id)
        text, limit = _ready_check_text(ready), ready.timeout
    else:
        return "the node to connect", None
    if not limit or node.progress is None:
        return text, None
    return text, _start_or_stop_deadline(
        node.progress.deadline, retry.join_timeout, extra_startup_timeout(node), limit, now
    )


def next_stop_deadline(node: ManagedNode, now: datetime, retry: RetryPolicy) -> datetime | None:
    """Return the next deadline in stopping the node's command.

    There are two deadlines.  At the first, the grace period ends and the command is killed.  By the
    second, the killed command should have exited.  Return None if both have passed, or if the
    command is not being stopped.
    """
    boot, facts, pending = node.record.desired.boot, node.record.bootstrap, node.pending
    if pending is None or pending.kind not in _STOPS or not boot.start_swactor_command:
        return None
    was_cancelled = facts is None or facts.last_stage is BootstrapStage.CANCELLED
    has_stopped = was_cancelled if node.life is None else not node.life.may_run
    if has_stopped:
        return None
    end_of = partial(
        _start_or_stop_deadline, pending.deadline, retry.operation_timeout, extra_stop_timeout(node)
    )
    return end_of(boot.stop_time, now) or end_of(boot.stop_time + KILL_TIME, now)


def _start_or_stop_deadline(
    deadline: datetime, timeout: timedelta, more: timedelta, limit: timedelta, now: datetime
) -> datetime | None:
    """Return the time by which a node's command must have started or stopped.

    That is `limit` after the wait began.  The beginning is not stored, so it is derived from
    `deadline`, which lies `timeout + more` after it.  Return None unless the result is between
    `now` and `deadline`.
    """
    try:
        end = min(deadline - timeout - more, now) + limit
    except OverflowError:
        # The subtraction overflows if the retry policy's timeout is unlimited.
        return None
    return end if now < end <= deadline else None


def _ready_check_text(ready: ReadyCheck) -> str:
    """Say what a node's readiness check waits for, such as "port 80 to accept connections"."""
    if ready.port is not None:
        return f"port {ready.port} to accept connections"
    if ready.http:
        # Drop the URL's credentials, query and fragment, which may be secret.
        url = re.sub(r"(?<=//)[^/?#]*@|[?#].*", "", ready.http)
        return f"{with_secrets_masked(url)} to answer with success"
    if ready.command:
        return "its ready command to succeed"
    return f"the output {with_secrets_masked(ready.output)!r}"

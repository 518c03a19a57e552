"""The entries about waits in the mailbox log, in a node's `story` and in the timeline."""

from datetime import datetime

from msgspec import Struct

from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, RunId, WaitKind
from cluster_reconciler.messages.codes import WaitCause

_STEPS = {
    WaitCause.MACHINE: "its provider to create a machine",
    WaitCause.ADDRESS: "its machine to get an address",
    WaitCause.START: "its provider to complete the start of its command",
    WaitCause.SETUP: "its setup to end",
    WaitCause.READY: "its command to pass its checks and report that it is ready",
    WaitCause.MACHINE_CHECK: "its provider to say whether its machine still exists",
    WaitCause.STOP: "its provider to stop its command",
    WaitCause.FETCH: "the fetch of its outputs",
    WaitCause.DESTROY: "its provider to destroy its machine",
}
_PHRASES = _STEPS | {
    WaitCause.IN_FLIGHT: "its turn, because its provider runs as many calls as in_flight allows",
    WaitCause.PARALLEL: "its turn, because its group runs as many nodes as `parallel` allows",
    WaitCause.REPAIR_SHARE: "its repair, because repair_share allows no more repairs at once",
    WaitCause.MAX_UNAVAILABLE: "its turn in a rolling update or restart (max_unavailable)",
    WaitCause.MAX_FAILURES: "the user or a success, because its group has reached max_failures",
    WaitCause.BUDGET_PER_HOUR: "money, because its machine would exceed budget.per_hour",
    WaitCause.BUDGET_TOTAL: "money, because budget.total is spent or may be",
    WaitCause.CAPACITY: "capacity on {names}, within the limits of `parallel`",
    WaitCause.NO_PROVIDER: "a provider, because those that it may use are set aside or not open",
    WaitCause.RESTART: "its restart after a failure, in {time}",
    WaitCause.AFTER: "{names} to succeed (`after`)",
    WaitCause.SKIPPED: "the user: it is skipped, because {names} has failed or was cancelled",
    WaitCause.NAMED_NODES: "{names} to be ready, because it needs the address",
    WaitCause.DEPENDENTS: "the nodes that use its address to stop first",
    WaitCause.GANG: "the other members of its gang",
    WaitCause.POOL: "a machine of its pool (`reuse`)",
    WaitCause.REPORT_READY: "the host program to call report_ready",
    WaitCause.STOPPED: "a request to start it, because it was stopped",
    WaitCause.EARLIER_CALL: "a call that an earlier cluster began before it was closed",
    WaitCause.QUEUE: "its turn in a queue, or a quota",
    WaitCause.SCHEDULER: "the scheduler to answer, or to prepare its machine",
    WaitCause.SLOT: "a free slot on a host",
    WaitCause.GPUS: "GPUs that are in use",
    WaitCause.CORDONED: "`hosts resume`, because the hosts that would fit are out of use",
    WaitCause.NEVER_STARTS: "the user, because its machine cannot start as it is",
    WaitCause.UNREACHABLE: "its machine or scheduler, which does not answer",
    WaitCause.PROVIDER_WORK: "work such as a connection, an upload, a download or a build",
}
ORDINARY_STEPS = frozenset({*_STEPS, WaitCause.PROVIDER_WORK})
"""The waits of every start and stop.  A node's `story` leaves them out, since events show them."""
_CAUSE_OF_KIND = {
    WaitKind.QUEUE: WaitCause.QUEUE,
    WaitKind.SCHEDULER: WaitCause.SCHEDULER,
    WaitKind.SLOT: WaitCause.SLOT,
    WaitKind.GPUS: WaitCause.GPUS,
    WaitKind.CORDONED_SLOT: WaitCause.CORDONED,
    WaitKind.CORDONED_GPUS: WaitCause.CORDONED,
    WaitKind.NEVER_STARTS: WaitCause.NEVER_STARTS,
    WaitKind.EARLIER_CALL: WaitCause.EARLIER_CALL,
}


class NodeWait(Struct, frozen=True, gc=False):
    """Says that a node has begun to wait for this cause.  It has only names, codes and numbers."""

    at: datetime
    node: LogicalNodeId
    attempt: NodeAttemptId | None
    """The node's attempt, or None before its first one and between two."""
    cause: WaitCause | None
    """The cause, or None if the wait has ended and no other follows."""
    names: tuple[str, ...] = ()
    until: datetime | None = None
    provider: str | None = None
    by_provider: bool = False
    """Whether the provider reports this wait.  The driver's own wait then goes on beside it."""
    run_id: RunId | None = None
    cluster: int | None = None
    """The run and the cluster's number, as in a `MailboxRecord`.  Only the log sets them."""

    @property
    def subject(self) -> str:
        """Name the node as the mailbox log does, such as "w-0 attempt 3 on lab"."""
        attempt = f" attempt {self.attempt}" if self.attempt else ""
        return f"{self.node}{attempt}" + (f" on {self.provider}" if self.provider else "")

    @property
    def text(self) -> str:
        """Describe the wait without naming the node, such as "waits for a free slot on a host"."""
        is_quoted = self.by_provider and self.cause is not WaitCause.EARLIER_CALL
        source = "its provider reports that it " if is_quoted else ""
        if self.cause is None:
            return f"{source}waits no longer"
        time = format_duration(self.until - self.at) if self.until else ""
        phrase = _PHRASES[self.cause].format(names=short_name_list(self.names), time=time)
        return f"{source}waits for {phrase}"


def cause_of_provider_wait(wait: Wait | None) -> WaitCause | None:
    """Return the cause of a wait that a provider has reported, if it is a wait of its own."""
    if wait is None or wait.detail:
        return None
    if wait.unreachable:
        return WaitCause.UNREACHABLE
    other = WaitCause.QUEUE if wait.in_line else WaitCause.PROVIDER_WORK
    return _CAUSE_OF_KIND.get(wait.kind or WaitKind.OTHER, other)

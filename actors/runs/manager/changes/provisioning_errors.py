"""Decides whether to end a run whose nodes cannot get machines until the user acts."""

from collections.abc import Callable
from time import monotonic

from msgspec import Struct

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.provider_lists import EntryStatus
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import one_line, short_name_list
from cluster_reconciler.decider.state import SET_ASIDE
from cluster_reconciler.messages import NodeGroupId, NodeIntent, NodeStage, Step, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import ENTRY_POOL
from cluster_reconciler.messages.pools import group_of_pool

GRACE_S = 2.0
"""The seconds to wait after a node is refused a machine before deciding whether to end the run, in
case other nodes get one.
"""
CHECK_INTERVAL_S = 0.5


class _ProvisioningError(Struct, frozen=True):
    """A node's failure to get a machine from its provider."""

    cause: str
    attempt: int | None
    generation: int
    since: float
    step: Step


class ProvisioningErrorMonitor:
    """Decides whether to abort a run when some of its nodes cannot get a machine.

    `record_event()` collects the errors and `check_blocked_nodes()` decides.  They may run on
    different threads, but each on only one.  Any thread may call `why_stalled()`.
    """

    def __init__(self) -> None:
        self.goes_on = False
        """Whether the run continues despite provisioning errors, as it does once any node has run.
        """
        self.refusal: str | None = None
        """The reason why the run must end, or None if it can continue."""
        self._errors: dict[str, _ProvisioningError] = {}
        self._reported: set[str] = set()
        self._check_at = 0.0
        self._judged_at = 0.0

    @property
    def has_unchecked_error(self) -> bool:
        """Return whether `check_blocked_nodes()` has yet to decide if a new error ends the run."""
        errors = self._errors.copy().values()
        return not self.goes_on and any(error.since > self._judged_at for error in errors)

    def record_event(self, event: ClusterEvent, cluster: RunningCluster) -> None:
        """Record whether the event shows a node failing to get a machine, or a node working.

        Call this for every cluster event.
        """
        if event.kind in {EventKind.READY, EventKind.SUCCEEDED}:
            self.goes_on = True
        elif event.kind is EventKind.BLOCKED and event.node is not None:
            old = self._errors.get(event.node)
            since = old.since if old else monotonic()
            generation = cluster.internals.generation
            self._errors[event.node] = _ProvisioningError(
                event.text, event.attempt, generation, since, event.step
            )

    def why_stalled(self, status: ClusterStatus) -> str | None:
        """Explain why some nodes cannot get a machine, or return None if there are none.

        The result is also None while such errors could still abort the run's start.
        """
        blocked = self._blocking_errors(status) if self.goes_on else {}
        return _describe_first_cause(blocked, status) if blocked else None

    def refused_nodes(self, status: ClusterStatus) -> set[str]:
        """Return the nodes whose request for a machine is refused until the user acts.

        The result is empty while such refusals could still abort the run's start.
        """
        blocked = self._blocking_errors(status) if self.goes_on else {}
        asking = filter(_is_requesting_machine, status.nodes)
        return {node.node for node in asking if node.node in blocked} if blocked else set()

    def check_blocked_nodes(self, cluster: RunningCluster, warn: Callable[[str], None]) -> None:
        """Check on the nodes that cannot get a machine.  Call this regularly.

        If the run cannot start because of them, store the reason in `refusal`.  If it continues
        without them, call `warn`.
        """
        if not self._errors or monotonic() < self._check_at or cluster.is_draining:
            return
        self._check_at, before = monotonic() + CHECK_INTERVAL_S, self._errors.copy()
        status = cluster.status(details=False)
        blocked = self._blocking_errors(status)
        # Forget a node's error once the node is no longer blocked.  Tasks that are still trying
        # other providers keep their errors, because a repeated refusal is not reported to us again.
        undecided = _tasks_seeking_provider(status) | _nodes_that_may_still_be_stuck(status, before)
        for name in before.keys() - blocked.keys() - undecided:
            if self._errors[name] is before[name]:
                del self._errors[name]
        self._reported &= {error.cause for error in blocked.values()}
        if not blocked or monotonic() < min(b.since for b in blocked.values()) + GRACE_S:
            return
        self._judged_at = monotonic()
        lifecycles = {group.group_id: group.boot.lifecycle for group in cluster.shape.groups}
        gangs = {name for name, lifecycle in lifecycles.items() if lifecycle and lifecycle.together}
        groups = {node.group for node in status.nodes if node.node in blocked}
        others = (node for node in status.nodes if node.group not in gangs)
        self.goes_on |= any(node.ready or node.phase in {"setup", "finishing"} for node in others)
        if not self.goes_on:
            if groups & gangs or not _may_get_machine(status, groups):
                self.refusal = _describe_first_cause(blocked, status)
            return
        if news := {n: error for n, error in blocked.items() if error.cause not in self._reported}:
            self._reported |= {error.cause for error in news.values()}
            warn(
                f"{_describe_first_cause(news, status)}; the run continues, "
                "and keeps requesting machines"
            )

    def _blocking_errors(self, status: ClusterStatus) -> dict[str, _ProvisioningError]:
        """Return, by node, the current errors in getting a machine.  Omit the nodes that may still
        get a machine from another provider in their group's list.
        """
        served = {entry.group for entry in status.entries if _may_supply_machine(entry)}
        failing = self._current_errors(status)
        return {
            name: error for name, error in failing.items() if _declared_group_of(name) not in served
        }

    def _current_errors(self, status: ClusterStatus) -> dict[str, _ProvisioningError]:
        """Return, by node, the recorded errors in getting a machine that still apply."""
        errors = self._errors.copy()
        blocked: dict[str, _ProvisioningError] = {}
        for node in status.nodes if errors else ():
            error = errors.get(node.node)
            if error is None or not node.desired:
                continue
            is_failing = node.last_error is not None or node.wait_kind is WaitKind.NEVER_STARTS
            if (
                not is_failing
                or node.result
                or _has_machine_or_is_queued(node)
                or _is_never_starts_error_stale(error, node)
            ):
                continue
            # Count the error only if it is from the current attempt or the current shape.  An older
            # error may no longer apply, since an edited shape can ask for different machines.
            if node.attempt == error.attempt or status.generation == error.generation:
                blocked[node.node] = error
        return blocked


def _declared_group_of(node: str) -> str:
    """Return the name of the node's group.  For a pool machine of a job with several providers,
    return that job's name instead.
    """
    group = group_of(node)
    return group_of_pool(group) if ENTRY_POOL in group else group


def _may_supply_machine(entry: EntryStatus) -> bool:
    """Return whether a provider in a job's list may supply a machine without the user's help."""
    if entry.state in SET_ASIDE:
        return False
    # If tasks are running at this provider, its refusals might be due to a quota.  That needs no
    # help from the user, because the quota frees up when a task ends.
    return bool(entry.running) or not entry.needs_user


def _is_requesting_machine(node: NodeStatus) -> bool:
    """Return whether the node is requesting a machine, or is between two such requests."""
    # Count a node without a `wait_kind` too: its backoff has ended, and the next planning cycle
    # will repeat its request.
    is_due = node.wait_kind is None
    return not node.lease_id and (is_due or node.wait_kind is WaitKind.POLL)


def _tasks_seeking_provider(status: ClusterStatus) -> set[str]:
    """Return the tasks that still need a machine, in groups that have a list of providers."""
    jobs = {entry.group for entry in status.entries}
    tasks = (
        node for node in status.nodes if _declared_group_of(node.node) in jobs and node.desired
    )
    return {task.node for task in tasks if not (task.result or _has_machine_or_is_queued(task))}


def _nodes_that_may_still_be_stuck(
    status: ClusterStatus, errors: dict[str, _ProvisioningError]
) -> set[str]:
    """Return the nodes whose machine could not start, and whose provider now gives no reason.

    Closing the connection to such a machine clears the reason until the next poll.  The error is
    reported only once, so it must be kept meanwhile.
    """
    stuck = {(name, e.attempt) for name, e in errors.items() if e.step is Step.NEVER_STARTS}
    return {
        node.node
        for node in status.nodes
        if (node.node, node.attempt) in stuck
        and node.stage is NodeStage.LEASE_CREATED
        and node.wait_kind in {WaitKind.POLL, None}
    }


def _describe_first_cause(blocked: dict[str, _ProvisioningError], status: ClusterStatus) -> str:
    """Return one line that gives the first cause in `blocked`, and the nodes that share it.

    For example: "train-0 gets no machine: CAUSE".
    """
    alike: dict[str, list[str]] = {}
    for name, error in blocked.items():
        alike.setdefault(error.cause, []).append(name)
    cause, names = next(iter(alike.items()))
    entries = (entry for entry in status.entries if entry.group == _declared_group_of(names[0]))
    cause = "; ".join(f"{e.provider}: {e.last_error}" for e in entries if e.last_error) or cause
    return one_line(
        f"{short_name_list(names)} {'gets' if len(names) == 1 else 'get'} no machine: {cause}"
    )


def _is_never_starts_error_stale(error: _ProvisioningError, node: NodeStatus) -> bool:
    """Return whether a "machine will never start" error is out of date.

    The error expires when that machine is being removed or has been replaced.  Other kinds of error
    give False.
    """
    is_kept = node.attempt == error.attempt and node.intent is NodeIntent.ACTIVE
    return error.step is Step.NEVER_STARTS and not is_kept


def _has_machine_or_is_queued(node: NodeStatus) -> bool:
    """Return whether the node has a usable machine, or is in a provider's queue for one."""
    is_kept = node.intent is NodeIntent.ACTIVE and node.stage is not NodeStage.FAILED
    return is_kept and node.lease_id is not None and node.wait_kind is not WaitKind.NEVER_STARTS


def _may_get_machine(status: ClusterStatus, groups: set[NodeGroupId]) -> bool:
    """Return whether any node of the run has a machine, or has requested one and may still get it.

    Requests from `groups` are ignored, because those groups are known to be failing to get
    machines.
    """
    billed = (node for node in status.nodes if node.price is not None)
    stuck = sum(node.wait_kind is WaitKind.NEVER_STARTS for node in billed)
    if status.spend is not None and status.spend.machines > stuck:
        return True
    return any(
        _has_machine_or_is_queued(node)
        or (node.group not in groups and node.stage is NodeStage.LEASE_REQUESTED)
        for node in status.nodes
    )

"""Decides whether to end a run whose nodes cannot get machines until the user acts."""

from collections.abc import Callable
from time import monotonic

from msgspec import Struct

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.provider_lists import EntryStatus
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import listed, one_line
from cluster_reconciler.decider.state import SET_ASIDE
from cluster_reconciler.messages import NodeGroupId, NodeIntent, NodeStage, Step, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.ids import ENTRY_POOL
from cluster_reconciler.messages.pools import served_by

GRACE_S = 2.0
"""The seconds to wait after a node is refused a machine before deciding whether to end the run, in
case other nodes get one.
"""
LOOK_S = 0.5


class _ProvisioningError(Struct, frozen=True):
    cause: str
    attempt: int | None
    generation: int
    since: float
    step: Step


class ProvisioningErrors:
    """Decides whether to abort a run when some of its nodes cannot get a machine.

    `hear()` collects the errors and `look()` decides.  They may run on different threads, but each
    on only one.  Any thread may call `why_stalled()`.
    """

    def __init__(self) -> None:
        self.goes_on = False
        """Whether the run continues despite provisioning errors, as it does once any node has run.
        """
        self.refusal: str | None = None
        """The reason why the run must end, or None if it can continue."""
        self._errors: dict[str, _ProvisioningError] = {}
        self._reported: set[str] = set()
        self._next_look = 0.0
        self._judged_at = 0.0

    @property
    def is_deciding(self) -> bool:
        """Return whether an error may end the run, and `look()` has not judged it yet."""
        errors = self._errors.copy().values()
        return not self.goes_on and any(error.since > self._judged_at for error in errors)

    def hear(self, event: ClusterEvent, cluster: RunningCluster) -> None:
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
        """Explain why some nodes cannot get a machine, or return None if there are no such nodes.

        The result is also None until the run has decided to carry on despite such errors.
        """
        blocked = self._blocked(status) if self.goes_on else {}
        return _why(blocked, status) if blocked else None

    def refused(self, status: ClusterStatus) -> set[str]:
        """Return the nodes whose request for a machine is refused until the user acts.

        As in `why_stalled()`, that holds only once the run has decided to carry on.
        """
        blocked = self._blocked(status) if self.goes_on else {}
        asking = filter(_is_asking, status.nodes)
        return {node.node for node in asking if node.node in blocked} if blocked else set()

    def look(self, cluster: RunningCluster, warn: Callable[[str], None]) -> None:
        """Check on the nodes that cannot get a machine.  Call this regularly.

        If the run cannot start because of them, store the reason in `refusal`.  If it continues
        without them, call `warn`.
        """
        if not self._errors or monotonic() < self._next_look or cluster.is_draining:
            return
        self._next_look, before = monotonic() + LOOK_S, self._errors.copy()
        status = cluster.status(details=False)
        blocked = self._blocked(status)
        # The next provider's refusal is no new event if it has the same words.
        for name in before.keys() - blocked.keys() - _seeking_in_lists(status):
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
                self.refusal = _why(blocked, status)
            return
        if news := {n: error for n, error in blocked.items() if error.cause not in self._reported}:
            self._reported |= {error.cause for error in news.values()}
            warn(f"{_why(news, status)}; the run goes on, and keeps asking")

    def _blocked(self, status: ClusterStatus) -> dict[str, _ProvisioningError]:
        """Return the errors of the nodes that no other provider may serve."""
        served = {entry.group for entry in status.entries if _may_serve(entry)}
        failing = self._failing(status)
        return {name: error for name, error in failing.items() if _job_of(name) not in served}

    def _failing(self, status: ClusterStatus) -> dict[str, _ProvisioningError]:
        errors = self._errors.copy()
        blocked: dict[str, _ProvisioningError] = {}
        for node in status.nodes if errors else ():
            error = errors.get(node.node)
            if error is None or not node.desired:
                continue
            is_failing = node.last_error is not None or node.wait_kind is WaitKind.NEVER_STARTS
            if not is_failing or node.result or _has_machine(node) or _is_over(error, node):
                continue
            # A changed shape may ask for machines that are available.
            if node.attempt == error.attempt or status.generation == error.generation:
                blocked[node.node] = error
        return blocked


def _job_of(node: str) -> str:
    """Return the node's group.  The pool at an entry of a list asks for its job's machines."""
    group = group_of(node)
    return served_by(group) if ENTRY_POOL in group else group


def _may_serve(entry: EntryStatus) -> bool:
    """Return whether a listed provider may give the job a machine without the user's help."""
    if entry.state in SET_ASIDE:
        return False
    # A refusal, such as for a quota, may end when a task that runs there frees its machine.
    return bool(entry.running) or not entry.needs_user


def _is_asking(node: NodeStatus) -> bool:
    """Return whether the node is requesting a machine, or is between two such requests."""
    # From the end of its backoff until the driver's next cycle, a node has no wait.
    is_due = node.wait_kind is None
    return not node.lease_id and (is_due or node.wait_kind is WaitKind.POLL)


def _seeking_in_lists(status: ClusterStatus) -> set[str]:
    """Return the tasks that list providers, and still need a machine."""
    jobs = {entry.group for entry in status.entries}
    tasks = (node for node in status.nodes if _job_of(node.node) in jobs and node.desired)
    return {task.node for task in tasks if not (task.result or _has_machine(task))}


def _why(blocked: dict[str, _ProvisioningError], status: ClusterStatus) -> str:
    alike: dict[str, list[str]] = {}
    for name, error in blocked.items():
        alike.setdefault(error.cause, []).append(name)
    cause, names = next(iter(alike.items()))
    entries = (entry for entry in status.entries if entry.group == _job_of(names[0]))
    cause = "; ".join(f"{e.provider}: {e.last_error}" for e in entries if e.last_error) or cause
    return one_line(f"{listed(names)} {'gets' if len(names) == 1 else 'get'} no machine: {cause}")


def _is_over(error: _ProvisioningError, node: NodeStatus) -> bool:
    """Return whether a "machine will never start" error is out of date.

    The error expires when that machine is being removed or has been replaced.  Other kinds of error
    give False.
    """
    is_kept = node.attempt == error.attempt and node.intent is NodeIntent.ACTIVE
    return error.step is Step.NEVER_STARTS and not is_kept


def _has_machine(node: NodeStatus) -> bool:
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
        _has_machine(node) or (node.group not in groups and node.stage is NodeStage.LEASE_REQUESTED)
        for node in status.nodes
    )

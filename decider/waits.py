"""Names the cause for which a node has not taken its next step.

No decision depends on this.  The status describes a wait in a sentence, and needs a scan of all
nodes for that.  The causes here are codes for the mailbox log, and each costs a few lookups.
"""

from datetime import datetime
from typing import NamedTuple

from cluster_reconciler.decider import steps
from cluster_reconciler.decider.addresses import address_of, nodes_awaited_for_address
from cluster_reconciler.decider.budget import price_asked
from cluster_reconciler.decider.incremental import IncrementalReconciler
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.limits import (
    CHANGES,
    REPAIRS,
    budget_queue_key,
    concurrency_limit_of,
)
from cluster_reconciler.decider.lives.groups import Condition
from cluster_reconciler.decider.orders.verdicts import awaits_ready_report
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    DELETING,
    DESTROYED,
    SET_ASIDE,
    Availability,
    ClusterState,
    ManagedNode,
    has_failed_cleanup,
    has_unfetched_outputs,
    is_live,
    lifecycle_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, OperationKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.codes import WaitCause
from cluster_reconciler.messages.pools import is_pooled_task


class Wait(NamedTuple):
    """Why a node waits."""

    cause: WaitCause
    names: tuple[str, ...] = ()
    """The nodes, groups or providers for which it waits."""
    until: datetime | None = None
    """The end of the backoff before a restart."""


_CALLS = {
    OperationKind.CREATE_LEASE: Wait(WaitCause.MACHINE),
    OperationKind.LOOKUP_ENDPOINT: Wait(WaitCause.ADDRESS),
    OperationKind.START_BOOTSTRAP: Wait(WaitCause.START),
    OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED: Wait(WaitCause.START),
    OperationKind.CANCEL_BOOTSTRAP: Wait(WaitCause.STOP),
    OperationKind.STOP_COMMAND: Wait(WaitCause.STOP),
    OperationKind.FETCH_OUTPUTS: Wait(WaitCause.FETCH),
    OperationKind.DESTROY_LEASE: Wait(WaitCause.DESTROY),
}
_LIMITS = {REPAIRS: Wait(WaitCause.REPAIR_SHARE), CHANGES: Wait(WaitCause.MAX_UNAVAILABLE)}
_IN_FLIGHT, _PER_HOUR = Wait(WaitCause.IN_FLIGHT), Wait(WaitCause.BUDGET_PER_HOUR)
_PARALLEL = Wait(WaitCause.PARALLEL)
_UNUSABLE = SET_ASIDE | {Availability.CLOSED}


def shared_causes(
    state: ClusterState, desired: ExpandedShape, now: datetime, planner: IncrementalReconciler
) -> object:
    """Return the facts that can change why a node waits without the planner deciding about it."""
    usable = [_usable_providers(group, state) for group in state.backlogs]
    awaited = None
    if desired.followers:
        awaited = planner.groups(state, desired, now).pending_dependencies(desired)
    skipped = _skipped_groups(state, desired, now, planner)
    return planner.short_of_money, bool(state.account.doubt), usable, awaited, skipped


def _skipped_groups(
    state: ClusterState, desired: ExpandedShape, now: datetime, planner: IncrementalReconciler
) -> dict[NodeGroupId, NodeGroupId]:
    """Return the groups that cannot run, each with the earlier job or the pool that has failed."""
    if not (desired.followers or desired.pools):
        return {}
    return planner.groups(state, desired, now).skipped_groups(desired)


def _usable_providers(group: NodeGroupId, state: ClusterState) -> tuple[str, ...]:
    """Return the providers in the group's list that take a node as soon as they have capacity."""
    entries = state.backlogs[group].entries if group in state.backlogs else {}
    return tuple(name for name, entry in entries.items() if entry.availability not in _UNUSABLE)


class WaitCauses:
    """Explains the nodes' waits after a plan of `planner` has been applied to `state`.

    With `host_judges`, services become ready only by the host program's report.
    """

    def __init__(
        self,
        state: ClusterState,
        desired: ExpandedShape,
        now: datetime,
        planner: IncrementalReconciler,
        host_judges: bool,
    ) -> None:
        self._state, self._desired, self._now = state, desired, now
        self._planner, self._host_judges = planner, host_judges
        self._skipped = _skipped_groups(state, desired, now, planner)

    def wait_of(self, name: LogicalNodeId, before: Wait | None) -> Wait | None:
        """Return why the node waits, or None if it does not.  `before` is its previous wait."""
        node = self._state.nodes.get(name)
        if node is None or node.record.stage is DESTROYED:
            return self._wait_for_attempt(name, node)
        action, account = self._planner.held_action(name), self._state.account
        if action and node.quote and price_asked(action, node, self._desired.shape, account):
            if budget_queue_key(node) not in self._planner.short_of_money:
                return _IN_FLIGHT
            return Wait(WaitCause.BUDGET_TOTAL) if account.doubt else _PER_HOUR
        if before == _PER_HOUR and _only_renews_quote(node):
            return before
        if action is not None:
            limit = concurrency_limit_of(action, node, node.record.desired)
            return _LIMITS.get(limit.limit, _IN_FLIGHT) if limit else _IN_FLIGHT
        if steps.is_suspected_gone(node):
            return Wait(WaitCause.MACHINE_CHECK)
        if node.pending is not None:
            return _CALLS[node.pending.kind]
        if self._planner.stop_order.must_wait(node):
            return Wait(WaitCause.DEPENDENTS)
        if node.intent is DELETING:
            return _wait_for_cleanup(node)
        return None if node.record.ready else self._wait_for_start(node)

    def _wait_for_attempt(self, name: LogicalNodeId, node: ManagedNode | None) -> Wait | None:
        """Return why a node without a live attempt gets none."""
        desired, group = self._desired, group_of(name)
        life = node.life if node else None
        has_result = life is not None and life.result is not None
        if name not in desired.nodes:
            is_stopped = name in desired.stopped and not desired.is_cancelled(name)
            return Wait(WaitCause.STOPPED) if is_stopped and not has_result else None
        is_queued = name in self._planner.waiting
        if group in self._skipped and not has_result:
            return Wait(WaitCause.SKIPPED, (self._skipped[group],))
        if not is_queued and group in desired.lives:
            groups = self._planner.groups(self._state, desired, self._now)
            if Condition.NEEDS_MACHINE not in groups.members[group][name]:
                return None if has_result else self._wait_for_backoff_or_gang(node)
            if groups.is_blocked_by_max_failures(name, group, desired):
                return Wait(WaitCause.MAX_FAILURES)
            if jobs := groups.awaited_jobs(group, desired):
                return Wait(WaitCause.AFTER, tuple(jobs))
        if group in desired.unfunded:
            return Wait(WaitCause.BUDGET_TOTAL)
        wait = None if is_queued else self._wait_for_backoff_or_gang(node)
        # A node that is bound for certain providers of its list waits outside the queue.
        if wait or not (is_queued or (life and life.goes_to)):
            return wait
        return (
            self._wait_for_provider(group, life) if group in desired.provider_lists else _PARALLEL
        )

    def _wait_for_provider(self, group: NodeGroupId, life: Life | None) -> Wait:
        """Return why a node gets no attempt at any provider in its group's list."""
        desired = self._desired
        peers = {peer for _, peer in desired.references.get(group, ()) if group_of(peer) != group}
        if awaited := sorted(p for p in peers if address_of(p, self._state, desired) is None):
            return Wait(WaitCause.NAMED_NODES, tuple(awaited))
        providers = _usable_providers(group, self._state)
        if life is not None and life.goes_to:
            providers = tuple(one for one in providers if one in life.goes_to)
        return Wait(WaitCause.CAPACITY if providers else WaitCause.NO_PROVIDER, providers)

    def _wait_for_start(self, node: ManagedNode) -> Wait | None:
        """Return what a live node that is not ready, and has no call pending, waits for."""
        record, life = node.record, node.life
        if awaited := nodes_awaited_for_address(node, self._state, self._desired):
            return Wait(WaitCause.NAMED_NODES, tuple(awaited))
        if life and life.place is None and is_pooled_task(record.desired):
            return Wait(WaitCause.POOL)
        if life and not life.may_run and (node.retry.next_effect_at is None or record.connection):
            return self._wait_for_backoff_or_gang(node)
        if record.connection is None:
            return Wait(WaitCause.ADDRESS if record.lease else WaitCause.MACHINE)
        if life and not life.runs:
            return Wait(WaitCause.STOP)
        if node.active_bootstrap is None or record.swactor is not None:
            return Wait(WaitCause.START)
        if self._host_judges and awaits_ready_report(node):
            return Wait(WaitCause.REPORT_READY)
        return Wait(WaitCause.SETUP if life and life.is_setup else WaitCause.READY)

    def _wait_for_backoff_or_gang(self, node: ManagedNode | None) -> Wait | None:
        """Return what delays the next start of a node that runs nothing."""
        if node is None:
            return None
        backoffs = node.retry.restart_at, node.life and node.life.next_at
        if until := max((at for at in backoffs if at and at > self._now), default=None):
            return Wait(WaitCause.RESTART, until=until)
        return Wait(WaitCause.GANG) if lifecycle_of(node).together else None


def _only_renews_quote(node: ManagedNode) -> bool:
    """Return whether the node asks for its machine's price again, without being allowed to rent."""
    has_trouble = node.retry.consecutive_failures or not is_live(node)
    return node.quote is not None and node.bill is None and not has_trouble


def _wait_for_cleanup(node: ManagedNode) -> Wait:
    """Return the step of a node's cleanup that is to be tried again."""
    if node.life and node.life.place and has_failed_cleanup(node):
        return Wait(WaitCause.POOL, (node.life.place.node,))
    if node.life.may_run if node.life else node.active_bootstrap is not None:
        return Wait(WaitCause.STOP)
    must_fetch = node.record.lease is not None and has_unfetched_outputs(node)
    return Wait(WaitCause.FETCH if must_fetch else WaitCause.DESTROY)

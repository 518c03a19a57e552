"""Creates a RESULT event for each job that has ended and will not be retried."""

from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.accounts import job_accounts_at_shutdown
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.life_status import max_failures_text, why_skipped
from cluster_reconciler.decider import ExpandedShape, ManagedNode
from cluster_reconciler.decider.state import DESTROYED
from cluster_reconciler.messages import LogicalNodeId, LogicalNodeSpec, NodeAttemptId, NodeGroupId
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.pools import is_pool_machine_holder

_NOT_BEGUN = JobAccount(outcome="started")


class JobResultReporter:
    """Follows a driver's jobs, and reports each final result once.

    Only the driver's thread may use it.  It examines only the jobs that may have changed.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver, self._desired = driver, driver.desired
        self._plan = driver.planning.latest
        self._changed = {*driver.state.nodes, *driver.desired.stopped}
        self._skipped: dict[NodeGroupId, str] = {}
        self.halted: list[NodeGroupId] = []
        self.barred: set[LogicalNodeId] = set()
        """The tasks that `max_failures` keeps from beginning.  Any thread may look one up."""
        self._reported: dict[LogicalNodeId, tuple[int | None, str | None]] = {}
        self._draining_gangs: set[LogicalNodeId] = set()

    def collect_result_events(self) -> list[ClusterEvent]:
        """Return the new RESULT events.  Call this after each message that the driver handles."""
        driver = self._driver
        self._changed |= driver.touched
        if driver.planning.latest is self._plan:
            # The decider has not planned since the last call.  Keep the jobs in `_changed` until it
            # has, because a planning cycle follows every change.
            return []
        self._plan, earlier, self._desired = driver.planning.latest, self._desired, driver.desired
        names, self._changed = self._changed, set()
        if earlier.lives or driver.desired.lives:
            names |= self._indirectly_changed_jobs(earlier)
            names |= self._update_blocked_tasks(names, earlier)
        if not driver.state.nodes:
            names, self._draining_gangs = names | self._draining_gangs, set()
        ended = self._jobs_without_machine(names, earlier)
        if not ended:
            return []
        desired, until = driver.desired, driver.now
        if driver.before_drain:
            desired, until = driver.before_drain.desired, driver.before_drain.at
        accounts = job_accounts_at_shutdown(
            [*filter(None, map(self._current_or_removed_node, ended))], desired, until
        )
        events = (
            self._unreported_result_event(ended[name], accounts.get(name, _NOT_BEGUN), desired)
            for name in sorted(ended)
        )
        return [event for event in events if event]

    def _current_or_removed_node(self, name: LogicalNodeId) -> ManagedNode | None:
        """Return the node's state, or its last known state if the shutdown has removed it."""
        return self._driver.state.nodes.get(name) or self._driver.last_seen.get(name)

    def _indirectly_changed_jobs(self, earlier: ExpandedShape) -> set[LogicalNodeId]:
        """Return the jobs whose result may have changed without any event on their own nodes.

        The cause is a change of the shape since `earlier`, or the result of a pipeline step for
        which they wait.
        """
        driver, desired = self._driver, self._desired
        added = desired.added_since(earlier)
        names = set(added)
        is_edited = desired is not earlier and not added
        if is_edited:
            names.update(earlier.nodes.keys() - desired.nodes, earlier.stopped, desired.stopped)
        if driver.draining:
            return names
        groups = driver.planning.groups(driver.state, desired, driver.now)
        skipped = {
            name: why_skipped(job, groups) for name, job in groups.skipped_groups(desired).items()
        }
        if skipped != self._skipped or is_edited:
            names.update(*(desired.members.get(group, ()) for group in skipped | self._skipped))
        self._skipped = skipped
        return names

    def _update_blocked_tasks(
        self, changed: set[LogicalNodeId], earlier: ExpandedShape
    ) -> set[LogicalNodeId]:
        """Update which tasks `max_failures` blocks, and return the tasks that were checked."""
        driver = self._driver
        desired = self._desired
        if driver.draining:
            return set()
        groups = driver.planning.groups(driver.state, desired, driver.now)
        halted = groups.groups_at_max_failures(desired)
        if not (halted or self.halted):
            return set()
        is_edited = desired is not earlier and not desired.added_since(earlier)
        if halted != self.halted or is_edited:
            changed = self.barred.union(*(desired.members[group] for group in halted))
        self.halted = halted
        for name in changed:
            if groups.is_skipped_by_max_failures(name, group_of(name), desired):
                self.barred.add(name)
            else:
                self.barred.discard(name)
        return changed

    def _jobs_without_machine(
        self, names: set[LogicalNodeId], earlier: ExpandedShape
    ) -> dict[LogicalNodeId, LogicalNodeSpec]:
        """Return the jobs among `names` whose result can be reported: they have no machine."""
        driver, jobs = self._driver, {}
        for name in names:
            node = self._current_or_removed_node(name)
            if node and (node.life is None or node.record.stage is not DESTROYED):
                self._reported.pop(name, None)
                continue
            spec = node.record.desired if node else _find_node_spec(name, self._desired, earlier)
            if not (
                spec and spec.boot.lifecycle and spec.boot.lifecycle.is_job
            ) or is_pool_machine_holder(spec):
                self._reported.pop(name, None)
            elif driver.draining and spec.boot.lifecycle.together and driver.state.nodes:
                # A gang member's result depends on the other members, so wait for the drain to end.
                self._draining_gangs.add(name)
            else:
                jobs[name] = spec
        return jobs

    def _unreported_result_event(
        self, spec: LogicalNodeSpec, account: JobAccount, desired: ExpandedShape
    ) -> ClusterEvent | None:
        """Return the job's RESULT event, or None if it has none or that was already reported."""
        name = spec.logical_node_id
        node, before = self._current_or_removed_node(name), self._reported.pop(name, None)
        event, is_removed = (
            self._result_event(spec, account, desired),
            _find_node_spec(name, desired) is None,
        )
        if event is None:
            return None
        mark = event.attempt, event.result
        if node or not is_removed:
            self._reported[name] = mark
        return None if before == mark or (before and is_removed) else event

    def _result_event(
        self, spec: LogicalNodeSpec, account: JobAccount, desired: ExpandedShape
    ) -> ClusterEvent | None:
        """Describe the end of a job that has no machine, or return None if it may still run."""
        name = spec.logical_node_id
        if account.result is None:
            if desired.is_cancelled(name):
                account = replace(account, outcome="cancelled")
            elif spec.group_id in self._skipped and name in desired.nodes:
                account = replace(account, outcome="skipped", cause=self._skipped[spec.group_id])
            elif name in self.barred:
                cause = max_failures_text(spec.group_id, desired)
                account = replace(account, outcome="skipped", cause=cause)
            elif _find_node_spec(name, desired) is None or self._driver.draining:
                account = replace(account, outcome="stopped")
            else:
                return None
        return ClusterEvent(
            self._driver.now,
            EventKind.RESULT,
            name,
            NodeAttemptId(account.attempt) or None,
            "result: pruned" if account.pruned else f"result: {account.outcome}",
            cause=account.cause,
            result=account.outcome,
            exit_code=account.exit_code,
            outputs=account.outputs or None,
            provider=account.provider or None,
        )


def _find_node_spec(name: LogicalNodeId, *shapes: ExpandedShape) -> LogicalNodeSpec | None:
    specs = (shape.nodes.get(name) or shape.stopped.get(name) for shape in shapes)
    return next(filter(None, specs), None)

"""Creates a RESULT event for each job that has ended and will not be retried."""

from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.accounts import accounts_of
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.life_status import why_barred, why_skipped
from cluster_reconciler.decider import ExpandedShape, ManagedNode
from cluster_reconciler.decider.state import DESTROYED
from cluster_reconciler.messages import LogicalNodeId, LogicalNodeSpec, NodeAttemptId, NodeGroupId
from cluster_reconciler.messages.accounts import JobAccount
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.pools import is_pool

_NOT_BEGUN = JobAccount(outcome="started")


class JobEnds:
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

    def look(self) -> list[ClusterEvent]:
        """Return the new RESULT events.  Call this after each message that the driver handles."""
        driver = self._driver
        self._changed |= driver.touched
        if driver.planning.latest is self._plan:
            return []  # A cycle follows every change.
        self._plan, earlier, self._desired = driver.planning.latest, self._desired, driver.desired
        names, self._changed = self._changed, set()
        if earlier.lives or driver.desired.lives:
            names |= self._changed_from_outside(earlier)
            names |= self._note_barred(names, earlier)
        if not driver.state.nodes:
            names, self._draining_gangs = names | self._draining_gangs, set()
        ended = self._without_machine(names, earlier)
        if not ended:
            return []
        desired, until = driver.desired, driver.now
        if driver.before_drain:
            desired, until = driver.before_drain.desired, driver.before_drain.at
        accounts = accounts_of([*filter(None, map(self._node, ended))], desired, until)
        events = (
            self._news(ended[name], accounts.get(name, _NOT_BEGUN), desired)
            for name in sorted(ended)
        )
        return [event for event in events if event]

    def _node(self, name: LogicalNodeId) -> ManagedNode | None:
        return self._driver.state.nodes.get(name) or self._driver.last_seen.get(name)

    def _changed_from_outside(self, earlier: ExpandedShape) -> set[LogicalNodeId]:
        """Return the jobs that a new shape or the result of an earlier step may have ended."""
        driver, desired = self._driver, self._desired
        added = desired.added_since(earlier)
        names = set(added)
        is_edited = desired is not earlier and not added
        if is_edited:
            names.update(earlier.nodes.keys() - desired.nodes, earlier.stopped, desired.stopped)
        if driver.draining:
            return names
        groups = driver.planning.groups(driver.state, desired, driver.now)
        skipped = {name: why_skipped(job, groups) for name, job in groups.skipped(desired).items()}
        if skipped != self._skipped or is_edited:
            names.update(*(desired.members.get(group, ()) for group in skipped | self._skipped))
        self._skipped = skipped
        return names

    def _note_barred(
        self, changed: set[LogicalNodeId], earlier: ExpandedShape
    ) -> set[LogicalNodeId]:
        """Update which tasks `max_failures` keeps from beginning, and return those looked at."""
        driver = self._driver
        desired = self._desired
        if driver.draining:
            return set()
        groups = driver.planning.groups(driver.state, desired, driver.now)
        halted = groups.halted(desired)
        if not (halted or self.halted):
            return set()
        is_edited = desired is not earlier and not desired.added_since(earlier)
        if halted != self.halted or is_edited:
            changed = self.barred.union(*(desired.members[group] for group in halted))
        self.halted = halted
        for name in changed:
            if groups.is_barred(name, group_of(name), desired):
                self.barred.add(name)
            else:
                self.barred.discard(name)
        return changed

    def _without_machine(
        self, names: set[LogicalNodeId], earlier: ExpandedShape
    ) -> dict[LogicalNodeId, LogicalNodeSpec]:
        """Return the jobs among `names` that can be judged now, because no machine is left."""
        driver, jobs = self._driver, {}
        for name in names:
            node = self._node(name)
            if node and (node.life is None or node.record.stage is not DESTROYED):
                self._reported.pop(name, None)
                continue
            spec = node.record.desired if node else _spec(name, self._desired, earlier)
            if not (spec and spec.boot.lifecycle and spec.boot.lifecycle.is_job) or is_pool(spec):
                self._reported.pop(name, None)
            elif driver.draining and spec.boot.lifecycle.together and driver.state.nodes:
                self._draining_gangs.add(name)  # Its result depends on the other members.
            else:
                jobs[name] = spec
        return jobs

    def _news(
        self, spec: LogicalNodeSpec, account: JobAccount, desired: ExpandedShape
    ) -> ClusterEvent | None:
        name = spec.logical_node_id
        node, before = self._node(name), self._reported.pop(name, None)
        event, is_removed = self._event(spec, account, desired), _spec(name, desired) is None
        if event is None:
            return None
        mark = event.attempt, event.result
        if node or not is_removed:
            self._reported[name] = mark
        return None if before == mark or (before and is_removed) else event

    def _event(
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
                cause = why_barred(spec.group_id, desired)
                account = replace(account, outcome="skipped", cause=cause)
            elif _spec(name, desired) is None or self._driver.draining:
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
        )


def _spec(name: LogicalNodeId, *shapes: ExpandedShape) -> LogicalNodeSpec | None:
    specs = (shape.nodes.get(name) or shape.stopped.get(name) for shape in shapes)
    return next(filter(None, specs), None)

"""Plans incrementally from the nodes that changed, and periodically compares the result with the
full plan, which considers every node.

The full plan is right by definition.  If the two differ, which is a defect, both are reported and
only full plans are used from then on, which is slower but correct.

The cycle after each safety tick compares the plan, what is overdue, how many operations are in
flight, and whether the cluster is converged.  A busy cluster compares only at every tenth tick,
because each comparison scans all nodes.
"""

from collections.abc import Callable
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider import (
    END_OF_TIME,
    ClusterState,
    ExpandedShape,
    IncrementalReconciler,
    ReconcilePlan,
    is_converged,
    is_overdue,
    reconcile,
)
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.planner import count_occupied_slots
from cluster_reconciler.messages import LogicalNodeId

QUOTED_CHARS_MAX = 600
"""The maximum number of characters of each plan to quote in the warning that incremental and full
planning disagree.
"""
RECOUNTED_MAX = 500
"""The most changed nodes that the driver counts again to answer a query."""

BUSY_CYCLES = 1000
"""The number of cycles between two safety ticks from which the cluster counts as busy."""
BUSY_TICKS = 10
"""A busy cluster compares the plans at one of so many safety ticks."""

_WARNING = "internal error: the cluster goes on, more slowly; please report it, with the trace"


class SelfCheckingPlanner(IncrementalReconciler):
    """Plans from the changed nodes only, and periodically checks that against a full plan."""

    def __init__(self, differs: Callable[[str], None], *, always: bool = False) -> None:
        """Create the planner.

        `differs` is called with a description whenever an incremental plan disagrees with a plan
        made from all nodes.  With `always`, the two are compared in every cycle.
        """
        super().__init__()
        self.compared = 0
        """The number of incremental plans that were checked against a plan made from all nodes."""
        self.differences = 0
        """The number of bugs detected in incremental planning: exceptions, and plans that differ
        from a plan made from all nodes.  If this is not 0, the status shows a warning.
        """
        self.latest: ReconcilePlan | None = None
        """The steps that the latest planning cycle decided on, or None before the first cycle.

        The plan's list of delayed nodes (`held_back`) may be left empty.  Call
        `plan_with_held_back()` if you need that list.
        """
        self._differs = differs
        self._always = always
        self._compare = always
        """Whether to double-check the plan made from the changed nodes, by planning again from all
        nodes.  This applies to the cycle in progress, or else to the next cycle.
        """
        self._cycles = self._ticks = 0
        """The cycles since the latest safety tick, and the ticks since the latest comparison."""
        self._trusted = True
        """Whether incremental planning is still in use.  It is turned off at its first mistake."""

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a warning for the status if the planner's self-check has ever failed.

        That check compares a plan made from only the changed nodes with a plan made from all nodes.
        """
        if not self.differences:
            return ()
        return (_WARNING,)

    def plan_with_held_back(self) -> ReconcilePlan | None:
        """Return the latest plan, including the names of the nodes that it had to postpone.

        The names are in the plan's `held_back` field.  A node is postponed by a limit such as the
        maximum number of concurrent provider calls.  Return None if nothing has been planned yet.
        """
        return None if self.latest is None else self._with_postponed_nodes(self.latest)

    def tick(self) -> None:
        """Count a tick of the periodic timer, and schedule a check against the full plan if due."""
        self._ticks += 1
        if self._cycles < BUSY_CYCLES or self._ticks >= BUSY_TICKS:
            self._ticks = 0
            self.schedule_full_plan_check()
        self._cycles = 0

    def schedule_full_plan_check(self) -> None:
        """Check the next cycle's incremental plan against a plan made from all nodes."""
        self._compare = True

    def decide(self, state: ClusterState, desired: ExpandedShape, now: datetime) -> ReconcilePlan:
        """Return the plan for this planning cycle.

        Planning is normally incremental: it examines only the changed nodes.  Once incremental
        planning has failed, every later cycle examines all nodes.
        """
        self._cycles += 1
        plan = None
        if self._trusted:
            try:
                plan = self.reconcile(state, desired, now)
            except Exception as error:  # noqa: BLE001 - a defect here must not stop the cycles
                self._disable_incremental(f"it raised {error!r}")
        if plan is None or self._compare:
            full = reconcile(state, desired, now)
            if plan is not None:
                self._compare_with_full_plan(full, plan, state, now)
            self.waiting = set(full.held_back)
            plan = full
        self.latest = plan
        return plan

    def groups(self, observed: ClusterState, desired: ExpandedShape, now: datetime) -> GroupCounts:
        """Return each group's progress, such as which nodes have a machine, have succeeded or have
        failed.

        This covers jobs, and services with job-like settings such as `setup` or `outputs`.
        """
        return (super().groups if self._trusted else GroupCounts.of)(observed, desired, now)

    def copy_group_progress_if_cheap(
        self, observed: ClusterState, desired: ExpandedShape, now: datetime
    ) -> GroupCounts | None:
        """Return a copy of each group's progress, or None if it would need a slow recount."""
        is_known = desired is self._desired or desired.added_since(self._desired)
        if self._trusted and is_known and len(self._open) <= RECOUNTED_MAX:
            return self.groups(observed, desired, now).copy_counts()
        return None

    def overdue(self, observed: ClusterState, now: datetime) -> list[LogicalNodeId]:
        """Return the nodes whose operation or wait has passed its deadline."""
        incremental = super().overdue(observed, now) if self._trusted else None
        if incremental is not None and not self._always:
            return incremental
        every = _scan_for_overdue_nodes(observed, now)
        if incremental is not None and incremental != every:
            self._disable_incremental(
                f"overdue are {_truncate(incremental)}; of all nodes it is {_truncate(every)}"
            )
        return every

    def is_converged(self, observed: ClusterState, desired: ExpandedShape) -> bool:
        """Return whether the nodes match the shape.  Call it after `decide`, in the same cycle."""
        compare, self._compare = self._compare, self._always
        incremental = super().is_converged(observed, desired) if self._trusted else None
        if incremental is not None and not compare:
            return incremental
        converged = is_converged(observed, desired)
        if incremental is not None and incremental != converged:
            self._disable_incremental(f"converged is {incremental}; of all nodes it is {converged}")
        return converged

    def have_finished(self, observed: ClusterState, desired: ExpandedShape) -> bool:
        """Return whether the shape has jobs and all of them have ended."""
        if self._trusted:
            return super().have_finished(observed, desired)
        return GroupCounts.of(observed, desired, END_OF_TIME).have_all_jobs_finished(desired)

    def _compare_with_full_plan(
        self, full: ReconcilePlan, plan: ReconcilePlan, state: ClusterState, now: datetime
    ) -> None:
        """Check the incremental planner against a full scan of all nodes, and report any mismatch.

        `plan` is the incremental result, and `full` is that of the scan.  The counts of operations
        in progress and the nodes past their deadline must match too.
        """
        self.compared += 1
        named = self._with_postponed_nodes(plan)
        counts = {gate: number for gate, number in self._in_flight.items() if number}
        due = super().overdue(state, now)
        if named != full:
            self._disable_incremental(_describe_plan_difference(named, full))
        elif counts != count_occupied_slots(state):
            self._disable_incremental(
                f"in flight are {counts}; of all nodes it is {count_occupied_slots(state)}"
            )
        elif due != (every := _scan_for_overdue_nodes(state, now)):
            self._disable_incremental(
                f"overdue are {_truncate(due)}; of all nodes it is {_truncate(every)}"
            )

    def _with_postponed_nodes(self, plan: ReconcilePlan) -> ReconcilePlan:
        """Return the plan with `held_back` set to the nodes that wait for a concurrency limit."""
        if plan.held_back or not self.waiting:
            return plan
        return replace(plan, held_back=self.held_back())

    def _disable_incremental(self, how: str) -> None:
        """Report a defect of incremental planning, and plan from all nodes from now on.

        Incremental planning examines only the changed nodes.  `how` describes what went wrong.
        """
        self.differences += 1
        self._trusted = False
        self._differs(f"a defect: the plan of what changed is not that of all: {how}")


def _scan_for_overdue_nodes(observed: ClusterState, now: datetime) -> list[LogicalNodeId]:
    """Scan all nodes, and return those whose operation or wait has passed its deadline."""
    return sorted(n for n, node in observed.nodes.items() if is_overdue(node, now))


def _truncate(value: object) -> str:
    return str(value)[:QUOTED_CHARS_MAX]


def _describe_plan_difference(incremental: ReconcilePlan, full: ReconcilePlan) -> str:
    """Describe both plans, starting at the first action in which they differ."""
    same = 0
    for ours, theirs in zip(incremental.actions, full.actions, strict=False):
        if ours != theirs:
            break
        same += 1
    actual, expected = (
        _truncate(replace(plan, actions=plan.actions[same:])) for plan in (incremental, full)
    )
    return f"after {same} equal actions it is {actual}; of all nodes it is {expected}"

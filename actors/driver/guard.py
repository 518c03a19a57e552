"""Checks the decider's invariants in a running driver, in tests and in embedding programs that
enable the checks.

It repairs nothing.  See "What always holds" in docs/design.md.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial

from cluster_reconciler.decider import ClusterState, ExpandedShape, ManagedNode, ReconcilePlan
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, NodeObservation, PlannedEffect
lazy from cluster_reconciler.decider import invariants


class InvariantBroken(AssertionError):
    """An invariant does not hold: a defect of this package.  The text names the node or plan."""


class InvariantGuard:
    """Runs consistency checks on the cluster's state and on each change to that state.

    A failed check raises InvariantBroken.
    """

    def __init__(self) -> None:
        """Create the guard.  Raises RuntimeError if Python runs without assertions."""
        if not __debug__:
            raise RuntimeError(
                "cannot check invariants, because this Python skips assertions (-O or "
                "PYTHONOPTIMIZE); run Python without that option, or turn off debug_invariants "
                "and check_invariants"
            )
        self._checks = invariants
        self._live: dict[LogicalNodeId, ManagedNode] | None = None
        """The driver's own dict of nodes, kept to notice when a trace replay swaps in another."""
        self._put: dict[LogicalNodeId, ManagedNode] = {}
        """A copy of the nodes that the driver has stored, to detect changes by other code."""

    def verify_plan(
        self, state: ClusterState, desired: ExpandedShape, now: datetime, plan: ReconcilePlan
    ) -> None:
        """Raise InvariantBroken if the plan, or the state it was made from, breaks an invariant."""
        if state.nodes is not self._live:
            self._live, self._put = state.nodes, dict(state.nodes)
        self._run_invariant_check(self._checks.state.check_driver_is_only_writer, state, self._put)
        self._run_invariant_check(self._checks.check_plan, state, desired, now, plan)

    def fail_on_plan_mismatch(self, text: str) -> None:
        """Raise InvariantBroken because incremental planning disagrees with a full scan of all
        nodes.

        `text` describes the difference.
        """
        raise InvariantBroken(text)

    def verify_dispatch(self, state: ClusterState, effect: PlannedEffect) -> None:
        """Raise InvariantBroken if submitting this provider operation would break an invariant."""
        self._run_invariant_check(self._checks.check_dispatch, state, effect)

    def verify_observation(
        self,
        node_id: LogicalNodeId,
        node: ManagedNode,
        attempt: NodeAttemptId,
        observation: NodeObservation,
    ) -> None:
        """Check that `observation` is not stale, before the driver applies it to the node.

        Raises InvariantBroken if it is about any attempt or provider operation other than the
        node's current one.
        """
        self._run_invariant_check(
            self._checks.state.check_observation_is_current, node_id, node, attempt, observation
        )

    def verify_change(
        self,
        node_id: LogicalNodeId,
        old: ManagedNode | None,
        new: ManagedNode | None,
        next_attempts: tuple[NodeAttemptId, NodeAttemptId],
    ) -> None:
        """Raise InvariantBroken if the node's change from `old` to `new` breaks an invariant.

        `next_attempts` is the cluster's next unused attempt id before and after the change.
        """
        next_before, next_after = next_attempts
        if new is None:
            self._put.pop(node_id, None)
        else:
            self._put[node_id] = new
            self._run_invariant_check(self._checks.check_node, node_id, new, next_after)
        change = partial(self._checks.check_change, next_before=next_before, next_after=next_after)
        self._run_invariant_check(change, node_id, old, new)

    def register_restored_node(self, node_id: LogicalNodeId, node: ManagedNode) -> None:
        """Register a finished job from an earlier run, so that its arrival fails no check."""
        self._put[node_id] = node

    def verify_after_cycle(self, state: ClusterState, desired: ExpandedShape) -> None:
        """Raise InvariantBroken if the state after a planning cycle breaks an invariant."""
        self._run_invariant_check(self._checks.check_state, state)
        self._run_invariant_check(self._checks.check_converged, state, desired)

    def _run_invariant_check(self, check: Callable[..., None], *values: object) -> None:
        """Call `check(*values)`, and raise InvariantBroken if one of its assertions fails."""
        try:
            check(*values)
        except AssertionError as error:
            raise InvariantBroken(f"{error}") from error

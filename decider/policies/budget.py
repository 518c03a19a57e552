"""Keeps a run within `budget.total`, by the rules in `budget.py` and `lives/unfunded.py`.

See "Money" in docs/design.md.  The planners keep `budget.per_hour`.
"""

from collections.abc import Collection

from msgspec.structs import replace

from cluster_reconciler.decider.budget import (
    BudgetStep,
    next_budget_action,
    with_budget_marked_spent,
    with_budget_stop,
    with_unconfirmed_costs,
    without_obsolete_budget_limits,
)
from cluster_reconciler.decider.lives.unfunded import extend_cancel_deadline, is_all_work_unfunded
from cluster_reconciler.decider.notices import BudgetSpent, RentalsEnded
from cluster_reconciler.decider.plan import BeginDelete, Dispatch, NodeAction, expand_shape
from cluster_reconciler.decider.revision import UNCHANGED, Revision, Situation
from cluster_reconciler.decider.state import (
    DELETING,
    ClusterState,
    ManagedNode,
    disk_survives_power_off,
    has_unfetched_outputs,
    is_billed,
)
from cluster_reconciler.messages import (
    CleanupUnblocked,
    NodeObserved,
    OutputsAbandoned,
    StopCommand,
)

NO_MONEY = OutputsAbandoned("budget.total was reached first; set a longer budget.margin")


class BudgetPolicy:
    """Stops a run, or only its rentals, before it has spent `budget.total`."""

    def __init__(self, paid: Collection[str]) -> None:
        self.paid = set(paid)
        """The providers that a spent budget closes: those that rent, or have named a price."""

    # -- before the plan --------------------------------------------------------------------------

    def lift_rental_limits(self, situation: Situation) -> Revision:
        """Remove the limits that a spent `budget.total` has imposed, if they no longer apply."""
        if not (situation.state.account.rented_up_to and situation.desired.shape.groups):
            return UNCHANGED
        return Revision(
            state=without_obsolete_budget_limits(situation.state, situation.desired.shape)
        )

    def enforce_total(self, situation: Situation) -> Revision:
        """Stop the run, or only its rentals, as its spending approaches `budget.total`.

        The nodes are told to stop a little early, to leave time for fetching their outputs.  At the
        limit itself, outputs that are still unfetched no longer keep a paid machine running.
        """
        shape = situation.desired.shape
        if shape.budget is None:
            return UNCHANGED
        old = situation.state
        account = with_unconfirmed_costs(old, shape, situation.now)
        step, _ = next_budget_action(account, shape, situation.now)
        if step is BudgetStep.GO_ON and account is old.account:
            return UNCHANGED
        state = replace(old, account=account)
        # No machine may be rented while the spend is uncertain (`doubt`).  Replan all nodes when
        # the uncertainty begins or ends.
        is_doubt_new_or_over = bool(account.doubt) != bool(old.account.doubt)
        revision = Revision(state=state, replan=[*state.nodes] if is_doubt_new_or_over else ())
        if step is BudgetStep.STOP:
            return _with_budget_stop(revision, situation._replace(state=state))
        if step is BudgetStep.GIVE_UP and (situation.is_draining or account.prices):
            return revision._replace(reports=_reports_abandoning_outputs(state))
        return revision

    def mark_paid_providers(self, situation: Situation) -> Revision:
        """Tell the planner which providers rent machines, for the default limit on failures."""
        desired = situation.desired
        if self.paid == desired.paid:
            return UNCHANGED
        return Revision(
            desired=expand_shape(desired.shape, replace(desired, paid=frozenset(self.paid)))
        )

    def close_paid_providers(self, situation: Situation) -> Revision:
        """Mark the paid providers as out of budget while `budget.total` forbids renting."""
        desired = situation.desired
        are_rentals_over = situation.state.account.rented_up_to
        if not (are_rentals_over or desired.out_of_budget):
            return UNCHANGED
        closed = frozenset(self.paid if are_rentals_over else ())
        if closed == desired.out_of_budget:
            return UNCHANGED
        return Revision(desired=expand_shape(desired.shape, replace(desired, out_of_budget=closed)))

    # -- with each action, while some provider is out of budget -----------------------------------

    def allow_time_to_stop(
        self, situation: Situation, action: NodeAction, node: ManagedNode
    ) -> ManagedNode:
        """If `action` stops a task on a rented machine, allow time for that stop to be retried."""
        if type(action) is not Dispatch or type(action.effect.command) is not StopCommand:
            return node
        state = situation.state
        return extend_cancel_deadline(
            node, state, situation.desired, situation.now, situation.retry
        )

    def skip_cleanup_backoff(self, situation: Situation, action: NodeAction) -> Revision:
        """Skip the backoff of a deleted node that may have a rented machine, to clean it up now.

        After failures on other providers, the backoff may be longer than the budget's margin.  The
        machine would then be billed beyond `budget.total`.
        """
        if type(action) is not BeginDelete:
            return UNCHANGED
        node = situation.state.nodes[action.node]
        if node.bill is None or node.retry.next_effect_at is None:
            return UNCHANGED
        return Revision(reports=[NodeObserved(action.node, node.attempt, CleanupUnblocked())])

    # -- after the plan ---------------------------------------------------------------------------

    def schedule_budget_check(self, situation: Situation) -> Revision:
        """Schedule a planning cycle for the time when the spend will next require action."""
        shape = situation.desired.shape
        if shape.budget is None:
            return UNCHANGED
        step, due = next_budget_action(situation.state.account, shape, situation.now)
        return Revision(needs_cycle=step is BudgetStep.STOP, wake_at=due)

    def end_unfunded_run(self, situation: Situation) -> Revision:
        """Stop the run if its budget is spent, and all remaining work needs paid machines."""
        desired = situation.desired
        if not desired.out_of_budget or situation.is_draining:
            return UNCHANGED
        state = situation.state
        step, _ = next_budget_action(state.account, desired.shape, situation.now)
        is_margin_over = step is BudgetStep.GIVE_UP
        if not is_all_work_unfunded(
            state, desired, situation.groups(), is_margin_over=is_margin_over
        ):
            return UNCHANGED
        account = with_budget_marked_spent(state.account, desired.shape)
        return Revision(
            state=replace(state, account=account), notices=[BudgetSpent(account)], drains=True
        )


def _with_budget_stop(revision: Revision, situation: Situation) -> Revision:
    """Add to the changes `revision` that a spent budget stops the run, or only its rentals."""
    shape = situation.desired.shape
    state = with_budget_stop(situation.state, shape, situation.now, situation.is_draining)
    if state.account.used_up and not situation.is_draining:
        return revision._replace(state=state, notices=[BudgetSpent(state.account)], drains=True)
    if shape.groups:
        return revision._replace(state=state, notices=[RentalsEnded(state.account)])
    return revision._replace(state=state)


def _reports_abandoning_outputs(state: ClusterState) -> list[NodeObserved]:
    """Return reports that cancel each download for which a paid machine is being kept running."""
    return [
        NodeObserved(node_id, node.attempt, NO_MONEY)
        for node_id, node in state.nodes.items()
        if node.intent is DELETING and has_unfetched_outputs(node)
        if is_billed(node) and not disk_survives_power_off(node)
    ]

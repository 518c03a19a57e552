"""Keeps a run within `budget.total`, by the rules in `budget.py` and `lives/unfunded.py`.

See "Money" in docs/design.md.  The planners keep `budget.per_hour`.
"""

from collections.abc import Collection

from msgspec.structs import replace

from cluster_reconciler.decider.budget import (
    BudgetStep,
    after_rentals,
    as_used_up,
    budget_step,
    stopped_in_time,
    with_unconfirmed_costs,
)
from cluster_reconciler.decider.lives.unfunded import is_out_of_work, with_time_to_stop
from cluster_reconciler.decider.notices import BudgetSpent, RentalsEnded
from cluster_reconciler.decider.plan import BeginDelete, Dispatch, NodeAction, expand_shape
from cluster_reconciler.decider.revision import UNCHANGED, Revision, Situation
from cluster_reconciler.decider.state import (
    DELETING,
    ClusterState,
    ManagedNode,
    is_billed,
    keeps_disk,
    owes_outputs,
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

    def follow_rentals(self, situation: Situation) -> Revision:
        """Lift what the end of the rentals has imposed, as far as it no longer applies."""
        if not (situation.state.account.rented_up_to and situation.desired.shape.groups):
            return UNCHANGED
        return Revision(state=after_rentals(situation.state, situation.desired.shape))

    def keep_total(self, situation: Situation) -> Revision:
        """Stop the run, or only its rentals, as its spending approaches `budget.total`.

        The nodes are told to stop a little early, to leave time for fetching their outputs.  At the
        limit itself, outputs that are still unfetched no longer keep a paid machine running.
        """
        shape = situation.desired.shape
        if shape.budget is None:
            return UNCHANGED
        old = situation.state
        account = with_unconfirmed_costs(old, shape, situation.now)
        step, _ = budget_step(account, shape, situation.now)
        if step is BudgetStep.GO_ON and account is old.account:
            return UNCHANGED
        state = replace(old, account=account)
        # Nothing is rented while the spend is in doubt.
        is_doubt_new_or_over = bool(account.doubt) != bool(old.account.doubt)
        revision = Revision(state=state, replan=[*state.nodes] if is_doubt_new_or_over else ())
        if step is BudgetStep.STOP:
            return _stopping(revision, situation._replace(state=state))
        if step is BudgetStep.GIVE_UP and (situation.is_draining or account.prices):
            return revision._replace(reports=_abandoned_outputs(state))
        return revision

    def close_paid_providers(self, situation: Situation) -> Revision:
        """Name the paid providers in the shape as out of budget, while the rentals are over."""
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
        """Return the result of an action, with time for a second try if it stops a rented task."""
        if type(action) is not Dispatch or type(action.effect.command) is not StopCommand:
            return node
        state = situation.state
        return with_time_to_stop(node, state, situation.desired, situation.now, situation.retry)

    def hurry_cleanup(self, situation: Situation, action: NodeAction) -> Revision:
        """Look at once for the machine of a deleted node whose order is in doubt.

        It may bill beyond the total, because the task's backoff may be longer than the margin after
        its failures at other providers.
        """
        if type(action) is not BeginDelete:
            return UNCHANGED
        node = situation.state.nodes[action.node]
        if node.bill is None or node.retry.next_effect_at is None:
            return UNCHANGED
        return Revision(reports=[NodeObserved(action.node, node.attempt, CleanupUnblocked())])

    # -- after the plan ---------------------------------------------------------------------------

    def watch_total(self, situation: Situation) -> Revision:
        """Ask for a cycle when the total requires the next step, given what the plan has rented."""
        shape = situation.desired.shape
        if shape.budget is None:
            return UNCHANGED
        step, due = budget_step(situation.state.account, shape, situation.now)
        return Revision(needs_cycle=step is BudgetStep.STOP, wake_at=due)

    def end_unfunded_run(self, situation: Situation) -> Revision:
        """Stop a run whose rentals are over once all its unfinished work needs money."""
        desired = situation.desired
        if not desired.out_of_budget or situation.is_draining:
            return UNCHANGED
        state = situation.state
        step, _ = budget_step(state.account, desired.shape, situation.now)
        is_margin_over = step is BudgetStep.GIVE_UP
        if not is_out_of_work(state, desired, situation.groups(), is_margin_over=is_margin_over):
            return UNCHANGED
        account = as_used_up(state.account, desired.shape)
        return Revision(
            state=replace(state, account=account), notices=[BudgetSpent(account)], drains=True
        )


def _stopping(revision: Revision, situation: Situation) -> Revision:
    """Add to `revision` that the run stops, or that only its rentals do."""
    shape = situation.desired.shape
    state = stopped_in_time(situation.state, shape, situation.now, situation.is_draining)
    if state.account.used_up and not situation.is_draining:
        return revision._replace(state=state, notices=[BudgetSpent(state.account)], drains=True)
    if shape.groups:
        return revision._replace(state=state, notices=[RentalsEnded(state.account)])
    return revision._replace(state=state)


def _abandoned_outputs(state: ClusterState) -> list[NodeObserved]:
    """Return the reports that give up the outputs for which a paid machine still runs."""
    return [
        NodeObserved(node_id, node.attempt, NO_MONEY)
        for node_id, node in state.nodes.items()
        if node.intent is DELETING and owes_outputs(node)
        if is_billed(node) and not keeps_disk(node)
    ]

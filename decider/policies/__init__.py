"""Holds the policies: the rules that span nodes, and revise the state or shape around each plan.

Each step of a policy is a `Rule`.  It sees what the steps before it have changed, so their order in
`Policies` is part of the behaviour.  A policy may keep an index, as the incremental planner does,
so that a cycle examines only what has changed.  The driver's messages and their times determine
every index, so a replay gets the same.
"""

from collections.abc import Collection

from msgspec.structs import replace

from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.plan import ExpandedShape, NodeAction
from cluster_reconciler.decider.policies.budget import BudgetPolicy
from cluster_reconciler.decider.policies.gangs import GangPolicy
from cluster_reconciler.decider.policies.hosts import HostPolicy
from cluster_reconciler.decider.policies.lists import ListPolicy
from cluster_reconciler.decider.policies.matrices import MatrixPolicy
from cluster_reconciler.decider.policies.presumptions import PresumptionPolicy
from cluster_reconciler.decider.revision import Rule, Situation
from cluster_reconciler.decider.state import ManagedNode, life_of
from cluster_reconciler.messages import NodeObservation


class Policies:
    """Holds the policies of one cluster, and the order of their steps.

    `paid` names the providers that are known to rent machines.
    """

    def __init__(self, paid: Collection[str] = ()) -> None:
        self.budget = BudgetPolicy(paid)
        self.matrices = MatrixPolicy()
        self.hosts = HostPolicy()
        self.presumptions = PresumptionPolicy()
        self.gangs = GangPolicy()
        self.lists = ListPolicy()
        self.before_plan: tuple[Rule, ...] = (
            self.budget.follow_rentals,
            self.budget.keep_total,
            self.budget.close_paid_providers,
            self.matrices.close_abandoned,
            self.hosts.avoid_failing,
            self.presumptions.settle,
            self.gangs.gather,
            self.lists.refund_tries,
            self.lists.find_room,
        )
        self.after_plan: tuple[Rule, ...] = (
            self.lists.forget_room,
            self.budget.watch_total,
        )
        self.when_idle: tuple[Rule, ...] = (self.budget.end_unfunded_run,)
        """The steps that follow a cycle after which no node can take a step at once."""

    def fold(self, situation: Situation, node: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return a node that has lives with the report folded in, as the policies count it."""
        if node.record.group_id in situation.desired.provider_lists:
            return self.lists.fold(situation, node, news)
        return fold_fairly(situation, node, news)

    def amend(self, situation: Situation, action: NodeAction, node: ManagedNode) -> ManagedNode:
        """Return the result of an action on a node that has lives, as the policies want it."""
        if not situation.state.rules.tries_older_copies:
            node = replace(node, life=replace(life_of(node), suspect=""))
        if situation.desired.out_of_budget:
            node = self.budget.allow_time_to_stop(situation, action, node)
        return node

    def note(self, old: ManagedNode | None, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the indexes.  Whoever owns the state must call this for each change of a node."""
        if new.quote is not None or new.bill is not None:
            self.budget.paid.add(new.record.desired.provider)
        if new.life is not None:
            self.hosts.note(old, new, desired)
            self.lists.note(old or new, new, desired)

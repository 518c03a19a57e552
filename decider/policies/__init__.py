"""Holds the policies: the rules that span nodes, and revise the state or shape around each plan.

Each step of a policy is a `Rule`.  It sees what the steps before it have changed, so their order in
`Policies` is part of the behaviour.  A policy may keep an index, as the incremental planner does,
so that a cycle examines only what has changed.  The driver's messages and their times determine
every index, so a replay gets the same.
"""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.inheritance import Inherited
from cluster_reconciler.decider.plan import ExpandedShape, NodeAction
from cluster_reconciler.decider.policies.budget import BudgetPolicy
from cluster_reconciler.decider.policies.gangs import GangPolicy
from cluster_reconciler.decider.policies.hosts import HostPolicy
from cluster_reconciler.decider.policies.lists import ListPolicy, ListRules, forget_room
from cluster_reconciler.decider.policies.matrices import MatrixPolicy
from cluster_reconciler.decider.policies.presumptions import PresumptionPolicy
from cluster_reconciler.decider.policies.services.crashes import free_refused_nodes
from cluster_reconciler.decider.revision import Rule, Situation
from cluster_reconciler.decider.state import ManagedNode, life_of
from cluster_reconciler.messages import NodeObservation


class PolicySteps(NamedTuple):
    """The steps that a planning cycle takes besides its plan, each in order."""

    before_plan: tuple[Rule, ...] = ()
    after_plan: tuple[Rule, ...] = ()
    when_idle: tuple[Rule, ...] = ()
    """The steps that follow a cycle after which no node can take a step at once."""


_NO_STEPS = PolicySteps()


class Policies:
    """Holds the policies of one cluster, and the order of their steps.

    `paid` names the providers that are known to rent machines.  Only a replay passes `lists`.
    """

    def __init__(self, paid: Collection[str] = (), lists: ListRules | None = None) -> None:
        self.budget = BudgetPolicy(paid)
        self.matrices = MatrixPolicy()
        self.hosts = HostPolicy()
        self.presumptions = PresumptionPolicy()
        self.gangs = GangPolicy()
        self.lists = lists or ListPolicy(self.budget.paid)
        self._has_work = False
        """Whether the cluster has had a budget or a group with lives, or has inherited a state."""
        self._steps = PolicySteps(
            before_plan=(
                self.budget.follow_rentals,
                self.budget.keep_total,
                self.budget.close_paid_providers,
                self.matrices.close_abandoned,
                self.hosts.avoid_failing,
                self.presumptions.settle,
                self.gangs.gather,
                self.lists.revive_tasks,
                free_refused_nodes,
                self.lists.find_room,
            ),
            after_plan=(forget_room, self.budget.watch_total),
            when_idle=(self.budget.end_unfunded_run,),
        )

    def steps(self, desired: ExpandedShape) -> PolicySteps:
        """Return the steps of a cycle.  Plain services without a budget need none."""
        if desired.lives or desired.shape.budget is not None:
            self._has_work = True
        return self._steps if self._has_work else _NO_STEPS

    def inherit(self, inherited: Inherited) -> None:
        """Take note of what an earlier process has left."""
        self._has_work = True
        self.budget.paid.update(node.spec.provider for node in inherited.nodes if node.bill)

    def fold(self, situation: Situation, node: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return a node that has lives with the report folded in, as the policies count it."""
        if situation.desired.has_list(node.record.group_id):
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
        """Update the indexes.  Call this for each change of a node that has lives or a price."""
        if new.quote is not None or new.bill is not None:
            self.budget.paid.add(new.record.desired.provider)
        if new.life is not None:
            self.hosts.note(old, new, desired)
            self.lists.note(old or new, new, desired)

"""Checks of money: every machine that may exist has its bill, and `per_hour` holds."""

from collections import Counter
from datetime import datetime

from cluster_reconciler.decider.account import micros
from cluster_reconciler.decider.plan import Dispatch, ExpandedShape, ReconcilePlan
from cluster_reconciler.decider.state import ClusterState, ManagedNode, is_live
from cluster_reconciler.messages import CreateLease, LogicalNodeId, OperationKind


def check_bill(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """A bill needs a machine that exists or may exist."""
    creates = node.pending is not None and node.pending.kind is OperationKind.CREATE_LEASE
    may_exist = node.record.lease or node.retry.ambiguous_operation or creates
    assert node.bill is None or may_exist, f"{node_id}: has no machine, but {node.bill}"


def check_account(state: ClusterState) -> None:
    """The sums must be those of the bills."""
    bills = [(node.record.group_id, node.bill) for node in state.nodes.values() if node.bill]
    account = state.account
    found = account.prices, account.rate, {name: s.machines for name, s in account.groups.items()}
    prices, rate = (sum(micros(getattr(b, key)) for _, b in bills) for key in ("price", "rate"))
    expected = prices, rate, Counter(group for group, _ in bills)
    assert found == expected, f"the account has {found}, the bills add up to {expected}"


def check_per_hour(
    observed: ClusterState, desired: ExpandedShape, now: datetime, plan: ReconcilePlan
) -> set[LogicalNodeId]:
    """Returns the nodes whose turn `per_hour` decides."""
    budget, nodes = desired.shape.budget, observed.nodes
    if budget is None or budget.per_hour is None:
        return set()
    commands = {a.node: a.effect.command for a in plan.actions if isinstance(a, Dispatch)}
    asked = {
        node_id: command.price_max
        for node_id, command in commands.items()
        if isinstance(command, CreateLease) and command.price_max and not nodes[node_id].bill
    }
    prices = [*asked.values(), *(node.bill.price for node in nodes.values() if node.bill)]
    assert not asked or sum(map(micros, prices)) <= micros(budget.per_hour), (
        f"{min(asked)}: rents at {sum(prices):g} per hour in all, the budget is {budget.per_hour:g}"
    )
    return {*asked, *(n for n in plan.held_back if n in nodes and would_buy(nodes[n], now))}


def would_buy(node: ManagedNode, now: datetime) -> bool:
    """Whether its next create would rent at its quote."""
    is_new = node.bill is None and node.retry.ambiguous_operation is None and is_live(node)
    return is_new and node.quote is not None and now < node.quote.until

"""Computes and formats the costs of a run."""

from datetime import datetime, timedelta

from cluster_reconciler.actors.reports.event_kinds import EventDraft, EventKind
from cluster_reconciler.decider import ClusterState, ManagedNode
from cluster_reconciler.decider.account import (
    MICRO,
    Account,
    to_microdollars,
    totals_with_added_costs,
)
from cluster_reconciler.decider.budget import next_budget_action
from cluster_reconciler.decider.folding.failures import is_rental
from cluster_reconciler.decider.state import is_live, is_stranded, lifecycle_of, pool_assignment_of
from cluster_reconciler.messages import (
    ClusterShape,
    NodeObservation,
    OperationFailed,
    Spend,
    Step,
)
from cluster_reconciler.messages.money import RENTALS_MAX, KeptDisk, dollars


def spend_of(state: ClusterState, shape: ClusterShape, now: datetime) -> Spend | None:
    """Return the run's estimated spend, or None if it has no budget and has rented nothing."""
    account = state.account
    leases = (
        node.record.lease
        for node in state.nodes.values()
        if not (node.bill or pool_assignment_of(node))
    )
    metadata = (lease.metadata for lease in leases if lease is not None)
    unpriced = sum(machine.is_rented and machine.price is None for machine in metadata)
    if not (shape.budget or account.groups or account.closed or unpriced):
        return None
    due = None if account.stop else next_budget_action(account, shape, now)[1]
    machines = sum(share.machines for share in account.groups.values())
    stops_in = timedelta(seconds=round((due - now).total_seconds())) if due else None
    disks = tuple(
        KeptDisk(name, lease.lease_id, round(24 * price, 6), is_stranded(node))
        for name, node in state.nodes.items()
        if (lease := node.record.lease)
        and (price := lease.metadata.stopped_price) is not None
        and not pool_assignment_of(node)
    )
    open_costs = (
        (node.record.desired.provider, node.bill.cost(now))
        for node in state.nodes.values()
        if node.bill
    )
    return Spend(
        round(account.spent(now), 6),
        account.prices / MICRO,
        machines,
        unpriced,
        shape.budget,
        stops_in,
        is_spent=account.used_up > 0,
        keep_disks=len(disks),
        disks_per_day=round(sum(disk.per_day for disk in disks), 6),
        by_provider=totals_with_added_costs(account.closed_by_provider, open_costs),
        rentals_ended=account.rented_up_to > 0,
        disks=disks,
    )


def budget_wait_text(node: ManagedNode, account: Account, shape: ClusterShape) -> str | None:
    """Describe how the budget holds this node back, or return None if it does not."""
    if account.doubt and node.quote is not None:
        return (
            "the cost of stopped machines, which decides whether budget.total is spent; "
            "raise the total to continue now"
        )
    if shape.budget is None or shape.budget.per_hour is None or node.quote is None:
        return None
    left = max(0, to_microdollars(shape.budget.per_hour) - account.prices) / MICRO
    price = f"its machine costs {dollars(node.quote.price)}/h"
    rest = f"{dollars(left)} of {dollars(shape.budget.per_hour)} is left"
    kept = ", which must suffice for whole gangs" if node.quote.price <= left else ""
    return f"enough budget.per_hour: {price}, and {rest}{kept}; raise the budget, or lower a count"


def budget_stop_text(account: Account, now: datetime) -> str:
    """Return the event text for a run that is stopped because its budget is spent."""
    total = dollars(account.used_up)
    spent = f"about {dollars(account.spent(now))} of budget.total = {total} is spent"
    return f"{spent}: stopping all nodes and fetching their outputs; raise the total to go on"


def rentals_ended_text(account: Account, now: datetime) -> str:
    """Return the event text for a run that goes on without its paid providers."""
    total = dollars(account.rented_up_to)
    spent = f"about {dollars(account.spent(now))} of budget.total = {total} is spent"
    return f"{spent}: the rentals end, and only free providers go on; raise the total to rent again"


def blocked_event(
    old: ManagedNode, new: ManagedNode, cause: NodeObservation | None
) -> EventDraft | None:
    """Return a BLOCKED event if the node has just failed in a way that only the user can fix, such
    as a wrong API key.  Otherwise return None.
    """
    if new.failed_rentals > old.failed_rentals >= RENTALS_MAX - 1 and not lifecycle_of(new).is_job:
        how = "rented" if is_rental(new) else "requested"
        again = (
            f"the next machine is {how} in an hour, or after `restart {new.record.logical_node_id}`"
        )
        return EventDraft(EventKind.BLOCKED, f"{new.retry.last_error}; {again}")
    is_new = new.retry.last_error != old.retry.last_error and new.record.connection is None
    if type(cause) is OperationFailed and cause.error.needs_user and is_new and is_live(old):
        step = Step.NEVER_STARTS if cause.error.never_starts else Step.OTHER
        return EventDraft(EventKind.BLOCKED, cause.error.reason, step)
    return None

"""States and plans that break the invariants of the budget."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import decider as d
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider.account import Bill, NextPrice
from cluster_reconciler.decider.budget import time_until_budget_spent
from cluster_reconciler.decider.invariants.limits import (
    check_account,
    check_bill,
    check_hourly_budget,
)
from cluster_reconciler.decider.transitions import fresh_node
from cluster_reconciler.messages import Budget
from tests.kits.decider.lives_kit import World
from tests.kits.decider.renting import RentingProvider

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)


class Rented(World):
    def __init__(self, *groups, budget=None, limits=None, settle_time=0, given=None, **keys):
        def providers(now):
            provider = RentingProvider(now=now, settle_time=settle_time)
            vars(provider).update(keys)
            return [provider]

        first = replace(shape(*groups), budget=budget, limits=limits or {})
        SteppingWorld.__init__(self, first, retry=NO_JITTER, providers=providers)
        if given:
            given(self.provider.script)
        self.run(0.1)

    def change(self, *groups, budget):
        self.cluster.update_desired(replace(shape(*groups, generation=-1), budget=budget))
        self.run(0.1)

    def seconds_left(self):
        left = time_until_budget_spent(self.cluster.state, self.cluster.desired, self.now)
        return left and round(left.total_seconds())


def new_node(**fields):
    return replace(fresh_node(1, shape(group("g", 1)).expand()["g-0"], T0), **fields)


def rents_beyond_per_hour():
    state = d.ClusterState(0, 2, {"g-0": new_node(quote=NextPrice(2.0, T0 + HOUR))})
    limited = d.expand_shape(replace(shape(group("g", 1)), budget=Budget(per_hour=1)))
    check_hourly_budget(state, limited, T0, d.reconcile(state, shape(group("g", 1)), T0))


BILLED = new_node(bill=Bill(1.0, 1.0, T0))
BROKEN_BUDGET = [
    ("has no machine, but", lambda: check_bill("g-0", BILLED)),
    ("the bills add up to", lambda: check_account(d.ClusterState(0, 2, {"g-0": BILLED}))),
    ("rents at 2 per hour in all, the budget is 1", rents_beyond_per_hour),
]

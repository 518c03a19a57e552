"""Scenarios with jobs on rented machines, and the laws of their budget.

The laws read the provider's own ledger:

- A create never raises the sum of the prices above `per_hour`.
- The estimate is never below the ledger, and nothing is rented once the ledger has reached `total`.
- Without faults and moves the ledger ends at or below `total`.
"""

from datetime import timedelta

from msgspec.structs import asdict, replace

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.providers.memory_world import CallKind
from tests.kits.decider.renting import Renting
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.jobs import liveness
from tests.proofs.simulation.jobs.provider import JobsProvider
from tests.proofs.simulation.jobs.schedule import Scenario, draw_jobs
from tests.proofs.simulation.jobs.world import JobsWorld
from tests.proofs.simulation.liveness import Found, stop_faults

CENT_PART = 1e-6
LAWS = ("law: per_hour", "law: total")
KEPT = "the budget is kept, and a drain leaves nothing"


class Rented(Scenario, frozen=True):
    """Its shapes have a budget."""


def draw_rented(seed):
    chance, life = Chance(seed), draw_jobs(seed)
    per_hour = chance.pick("per hour", (None, 1.0, 2.0, 2.0, 3.5))
    total = chance.pick("total", (0.003, 0.02, 0.2, *((None,) if per_hour else ())))

    def limited(value):
        is_shape = isinstance(value, msg.ClusterShape)
        return replace(value, budget=msg.Budget(per_hour, total)) if is_shape else value

    moves = tuple(replace(move, values=tuple(map(limited, move.values))) for move in life.moves)
    if chance.hit("calm", 150):
        life, moves = replace(life, rates=dict.fromkeys(life.rates, 0)), ()
    return Rented(**asdict(life) | {"shape": limited(life.shape), "moves": moves})


class RentedProvider(Renting, JobsProvider):
    def __init__(self, draw, now, world):
        super().__init__(draw, now, world)
        self._simulated = world
        self.prices = world.chance.pick("prices", ((1.0,), (0.4, 0.9), (0.5, 0.5, 1.0, 0.25)))
        self.pace = timedelta(seconds=world.chance.pick("pace", (0, 0, 4.5)))

    def _simulate_call(self, kind, identity, argument, effect):
        if kind is CallKind.CREATE_LEASE:
            self._simulated.create_begins(identity)
        return super()._simulate_call(kind, identity, argument, effect)

    def rented(self, identity):
        self._simulated.rented(identity)


class RentedWorld(JobsWorld):
    provider_type = RentedProvider

    def __init__(self, life, keep=None, **options):
        self._seen, self._stored, self._earlier = set(), set(), set()
        """Lease ids: that this process has seen, that a file has had, and of an ended run."""
        super().__init__(life, keep, **options)

    def _write(self):
        super()._write()
        self._stored |= {one.lease.lease_id for one in self._files[-1].attempts if one.lease}

    def _start_process(self, shape, first):
        self._seen = set()
        if self._files and self._files[-1].draining and not self._files[-1].attempts:
            self._earlier = set(self.provider.ledger)
        super()._start_process(shape, first)

    @property
    def _cost(self):
        """Without machines that came and went while their create was in doubt."""
        known, ledger = self._seen | self._stored, self.provider.ledger
        counted = (one for one in ledger if one in known or ledger[one][2] is None)
        return sum(self.provider.cost_of(one) for one in counted if one not in self._earlier)

    def _breach(self, text):
        self.laws.broken.append(text)

    @property
    def _is_in_time(self):
        """No call takes so long that its machine is given up, and the file knows all machines."""
        return not (self.life.slow_calls or self._was_forgetful)

    def create_begins(self, identity):
        total, cost = self.life.shape.budget.total, self._cost
        is_put_off = any(move.kind in ("put off", "sleep") for move in self.life.moves)
        if total is not None and cost >= total and self._is_in_time and not is_put_off:
            self._breach(f"{identity} is rented after {cost:g} of the total {total:g}")

    def rented(self, identity):
        limit, rate = self.life.shape.budget.per_hour, self.provider.per_hour
        self.laws.seen["law: per_hour"] += limit is not None
        if limit is not None and rate > limit and self._is_in_time:
            self._breach(f"with {identity} the machines cost {rate:g}, per_hour is {limit:g}")

    def _changed(self, touched):
        super()._changed(touched)
        driver = self.cluster._driver
        if driver.draining and not self.drained:
            self.drained = True
            self.laws.wants(driver.desired.shape)
            self.laws.seen["law: total"] += driver.state.account.used_up > 0
        leases = (node.record.lease for node in driver.state.nodes.values())
        self._seen |= {lease.lease_id for lease in leases if lease}
        estimate, cost = driver.state.account.spent(self.now), self._cost
        if estimate < cost - CENT_PART and self._is_in_time:
            self._breach(f"the estimate is {estimate:g}, the ledger has {cost:g}")


def show(world):
    """Raises AssertionError.  A gang may not fit `per_hour`, so jobs need not finish."""
    stop_faults(world)
    begun, total = world.now, world.life.shape.budget.total
    world.run(1200)
    world.cluster.tell(msg.Drain())
    liveness.await_the_end(world)
    is_calm = not world.life.moves and not any(world.life.rates.values())
    cost = world.provider.cost
    assert total is None or not is_calm or cost <= total, f"{cost:g} is spent, total is {total:g}"
    return Found(KEPT, (world.now - begun).total_seconds(), 2 * liveness.BOUND)

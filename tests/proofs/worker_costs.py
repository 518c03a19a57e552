"""Measure what eight simulated workers cost with a tight budget or a broken provider.

budget  a fortnight with `per_hour = 4`, in which the lab is away for one weekend
broken  a fortnight with `failover`, in which commands crash in the lab for one weekend
typo    two hours with `failover` on both clouds, in which the command crashes everywhere

The workers list a free lab, spot machines ($0.30 an hour, `wait = "5m"`) and on-demand machines
($1, `wait = "10m"`), with `stay = "1h"`.  A rental boots in three minutes.  In a fortnight, the lab
has two slots, and a spot machine lasts 12 hours on average.  On a third of the afternoons, all spot
machines end and none can be rented for four hours.  With the typo, the lab has slots for all.
To save time, a fortnight polls the lab's capacity only once a minute, like that of a cloud.

The ideal places workers instantly on the cheapest providers that work, within the same budget.
A worker whose command is about to crash counts as down.  The exit code is 1 if an aim is missed.
"""

import random
import sys
from datetime import timedelta
from functools import partial
from statistics import mean
from unittest.mock import patch

from loguru import logger

from cluster_reconciler.actors.runtime.monitors import capacity
from cluster_reconciler.messages import Budget
from tests.kits.decider.listed_services import HOUR, Workers, entry, workers
from tests.proofs.command_line import parser_of

WORKERS = 8
PRICES = {"spot": 0.3, "demand": 1.0}
WAITS_S = {"spot": 300, "demand": 600}
FORTNIGHT_H = 14 * 24
WEEKEND_DAYS = 5, 6
AFTERNOON_HOURS = range(13, 17)
LAB_SLOTS = 2
SPOT_LASTS_S = 12 * HOUR
COST_AIM = 1.05
UPTIME_GAP_AIM = 0.015
TYPO_RENTALS_AIM = 6


class MeteredWorkers(Workers):
    """Runs workers on a lab and two clouds without invariant checks, and measures their uptime."""

    def __init__(self, *, stay, failover=False, **options):
        clouds = (entry(name, WORKERS, wait, stay, failover) for name, wait in WAITS_S.items())
        super().__init__(workers(WORKERS, "lab", *clouds), **options)
        for name, price in PRICES.items():
            self.at[name].prices = (price,)
        for name in "lab", *PRICES:
            self.at[name].asks_again_s = 120
        driver = self.cluster._driver
        driver._guard = None
        driver.planning._always = False
        self.cluster._world.recording = None
        self._hours = 0
        self._up_s = 0.0

    def check(self):
        pass

    def count_working(self):
        return len(self.ready)

    def run_an_hour(self):
        end = self.now + timedelta(hours=1)
        self.settle()
        while self.now < end:
            step = min(end, self.due_at or end) - self.now
            self._up_s += self.count_working() * step.total_seconds()
            self._advance_to(self.now + step)
        self._hours += 1

    @property
    def up_share(self):
        return self._up_s / (WORKERS * self._hours * HOUR)


class CrashingWorkers(MeteredWorkers):
    """Lets each command on the providers in `crashes_on` crash within half a minute."""

    def __init__(self, seed, **options):
        super().__init__(stay=HOUR, boot_s=180, **options)
        self.crashes_on = ()
        self._chance = random.Random(seed)
        self._doomed = set()

    def settle(self):
        super().settle()
        for name in self.crashes_on:
            for life in self.at[name].lives.running:
                if life.identity not in self._doomed:
                    self._doomed.add(life.identity)
                    crash = partial(self._crash, name, life.identity)
                    self.after(self._chance.uniform(1, 30), crash)

    def _crash(self, name, identity):
        self._doomed.remove(identity)
        self.at[name].exit(identity, 1)

    def count_working(self):
        return len(self.ready - {identity.node for identity in self._doomed})


class HardFortnight(CrashingWorkers):
    def __init__(self, seed, *, per_hour, breaks_lab):
        super().__init__(seed, failover=breaks_lab, budget=Budget(per_hour), lab=LAB_SLOTS)
        self._per_hour = per_hour
        self._breaks_lab = breaks_lab
        self._sold_out_days = {day for day in range(14) if self._chance.random() < 1 / 3}
        self.at["spot"].rented = self._schedule_preemption
        self.ideal_cost = 0.0
        self.ideal_up_share = 0.0

    def live_through(self):
        for hours in range(FORTNIGHT_H):
            day, hour = divmod(hours, 24)
            lab_slots = 0 if day in WEEKEND_DAYS else LAB_SLOTS
            is_sold_out = day in self._sold_out_days and hour in AFTERNOON_HOURS
            self._set_capacity("spot", 0 if is_sold_out else WORKERS)
            if self._breaks_lab:
                self.crashes_on = () if lab_slots else ("lab",)
            else:
                self._set_capacity("lab", lab_slots)
            self._add_ideal_hour(lab_slots, PRICES["demand" if is_sold_out else "spot"])
            self.run_an_hour()
        return self

    def _add_ideal_hour(self, lab_slots, price):
        rentals = min(WORKERS - lab_slots, self._per_hour // price)
        self.ideal_cost += rentals * price
        self.ideal_up_share += (lab_slots + rentals) / (WORKERS * FORTNIGHT_H)

    def _set_capacity(self, name, slots):
        self.at[name].slots = slots
        if not slots:
            self.vanish(name)

    def _schedule_preemption(self, identity):
        self.after(self._chance.expovariate(1 / SPOT_LASTS_S), partial(self._preempt, identity))

    def _preempt(self, identity):
        if identity in self.live:
            self.at["spot"].remove(identity)
            self.lose(identity.node)


def _describe(runs):
    cost = mean(run.cost for run in runs)
    ideal_cost = mean(run.ideal_cost for run in runs)
    up_share = mean(run.up_share for run in runs)
    ideal_up_share = mean(run.ideal_up_share for run in runs)
    bill = f"${cost:.0f}, ideal ${ideal_cost:.0f}, ratio {cost / ideal_cost:.3f}"
    return f"{bill}; up {up_share:.2%}, ideal {ideal_up_share:.2%}"


@patch.object(capacity, "OWN_PAUSE", capacity.SHARED_PAUSE)
def measure_fortnights(seeds, **options):
    """Print the bills and uptimes, and return whether their means meet both aims."""
    runs = []
    for seed in seeds:
        runs.append(HardFortnight(seed, **options).live_through())
        print(f"  seed {seed}: {_describe(runs[-1:])}", flush=True)
    print(f"  mean: {_describe(runs)}")
    print(f"  aims: ratio {COST_AIM}; uptime within {100 * UPTIME_GAP_AIM} points of the ideal")
    ratio = sum(run.cost for run in runs) / sum(run.ideal_cost for run in runs)
    gap = mean(run.ideal_up_share - run.up_share for run in runs)
    return ratio <= COST_AIM and gap <= UPTIME_GAP_AIM


def measure_typo(seeds):
    """Print what a typo rents, and return whether the rentals are few and have all ended."""
    is_met = True
    for seed in seeds:
        world = CrashingWorkers(seed, failover=True, budget=Budget(WORKERS), lab=WORKERS)
        world.crashes_on = "lab", *PRICES
        world.run(2 * HOUR)
        left = sum(world.at[name].world.size for name in PRICES)
        print(f"  seed {seed}: ${world.cost:.2f}, {world.rentals} rentals, {left} still rented")
        is_met &= world.rentals <= TYPO_RENTALS_AIM and not left
    print(f"  aim: {TYPO_RENTALS_AIM} rentals")
    return is_met


PARTS = {
    "budget": partial(measure_fortnights, per_hour=4, breaks_lab=False),
    "broken": partial(measure_fortnights, per_hour=WORKERS, breaks_lab=True),
    "typo": measure_typo,
}


def main():
    parser = parser_of(".worker_costs", __doc__)
    parser.add_argument("part", nargs="?", choices=PARTS, help="only this one")
    parser.add_argument("--seeds", type=int, default=5, help="how many runs of each part (5)")
    options = parser.parse_args()
    logger.disable("cluster_reconciler")
    has_missed = False
    for name in [options.part] if options.part else PARTS:
        print(f"{name}:", flush=True)
        has_missed |= not PARTS[name](range(options.seeds))
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())

"""Stepped sweeps whose tasks fit only some of the listed providers.  Commands end by themselves."""

from collections import Counter
from datetime import timedelta
from functools import partial

from cluster_reconciler.messages import Fetched, Room
from tests.kits.decider.several_providers import Several, entry, sweep

MINUTE = 60
HOUR = 3600


class Working(Several):
    """`fails(provider, row)` says where a command fails, after 5 s.  Otherwise it takes a minute."""

    def __init__(self, tasks, fails=lambda _provider, _row: False, **slots):
        super().__init__(tasks, **slots)
        self._fails = fails
        for provider in self.providers:
            provider.start_bootstrap = partial(self._start, provider, provider.start_bootstrap)

    def _start(self, provider, start, session, context):
        start(session, context)
        has_failed = self._fails(provider.kind, int(context.identity.node.removeprefix("g-")))
        end = partial(provider.exit, context.identity, int(has_failed))
        self.after(5 if has_failed else MINUTE, end)

    def finish(self):
        """Run until every task has ended, and return how many have succeeded."""
        for _ in range(200):
            self.run(2 * MINUTE)
            states = Counter(self.states.values())
            if states.keys() <= {"succeeded", "failed", "skipped"}:
                return states["succeeded"]
        raise AssertionError(f"the job never ends: {self.states}")

    @property
    def rentals(self):
        return len(self.at["spot"].ledger) + len(self.at["demand"].ledger)

    def rows_started_on(self, provider):
        lives = self.at[provider].lives.started
        return sorted({int(life.identity.node.removeprefix("g-")) for life in lives})


def sell_out(cloud, shows=Room.FULL):
    """Let every order fail, whatever a look at the cloud shows."""
    cloud.script.create().refuse("no offer fits", times=None)
    cloud.room_for = lambda _identity, _spec: shows


def too_large(rows):
    return lambda provider, row: provider == "desk" and row in rows


def desk_is_broken(provider, _row):
    return provider == "desk"


# -- the scenes.  Each returns its figures, and `key` is `failover` on the later entry. -------------


def rows_too_large(key):
    tasks = sweep(12, "desk", entry("lab", failover=key), retries=1)
    return Working(tasks, too_large({1, 6, 10}), desk=3, lab=1).finish()


def large_rows_beside_a_cloud(key):
    tasks = sweep(32, "desk", entry("spot", 2, failover=key), retries=1)
    world = Working(tasks, too_large(range(6, 14)), desk=2)
    return world.finish(), world.rentals


def broken_entry_and_late_cloud(key):
    tasks = sweep(12, "desk", entry("spot", 4, wait=20 * MINUTE, failover=key), retries=1)
    return Working(tasks, desk_is_broken, desk=2).finish()


def broken_entry_and_busy_queue(key):
    tasks = sweep(8, "desk", entry("batch", 4, failover=key), retries=1)
    world = Working(tasks, desk_is_broken, desk=2)
    world.after(5 * MINUTE, lambda: setattr(world.at["batch"], "slots", 4))
    return world.finish()


def rentals_without_outputs(key):
    entries = entry("desk", failover=key), entry("spot", 2)
    world = Working(sweep(12, *entries, outputs=("model",), require_outputs=True), desk=1)
    world.at["spot"].fetch_outputs = lambda _who, _lease, paths, _to: Fetched(missing=tuple(paths))
    return world.finish(), world.rentals


def typo_and_late_cloud(key):
    tasks = sweep(12, "desk", entry("spot", 4, wait=20 * MINUTE, failover=key), retries=1)
    world = Working(tasks, lambda _provider, _row: True, desk=2)
    assert world.finish() == 0
    return world.rentals


def minutes_to_start(*others, shows=Room.FULL, first=(), queue_s=3 * HOUR):
    """Return when a job starts that needs so long in a queue, while all others stay full."""
    world = Several(sweep(1, *first, entry("batch", 1), *others), batch=1)
    sell_out(world.at["spot"], shows)
    world.at["batch"].queue_time = timedelta(seconds=queue_s)
    return world.run_until(lambda: world.on("batch"), 24 * HOUR) / MINUTE


def long_queue_and_sold_out_cloud(key):
    return round(minutes_to_start(entry("spot", 1, wait=2 * HOUR, failover=key)))


SCENES = {
    "rows too large for the first entry: done of 12": rows_too_large,
    "8 large rows of 32: done, rentals": large_rows_beside_a_cloud,
    "a broken first entry, and a cloud after 20 minutes: done of 12": broken_entry_and_late_cloud,
    "a broken first entry, and a busy scheduler: done of 8": broken_entry_and_busy_queue,
    "exit 0 without outputs on rentals: done of 12, rentals": rentals_without_outputs,
    "a typo, and that cloud: rentals": typo_and_late_cloud,
    "a queue of 3 h, and a sold-out cloud: minutes to the start": long_queue_and_sold_out_cloud,
}

"""A cloud in memory, whose machines are this one."""

import itertools
import math
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import Cluster, MachinesProvider, RetryPolicy
from cluster_reconciler.executors.machines import (
    CommandAddress,
    Machine,
    OfferGone,
    Pace,
    Throttled,
    Traits,
)
from cluster_reconciler.executors.provider import NoNotices
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.renting import NoSpending, Offer
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import NEVER

SOON = timedelta(seconds=0.05)
RETRY = RetryPolicy(
    initial_delay=SOON,
    max_delay=4 * SOON,
    endpoint_probe_interval=SOON,
    endpoint_timeout=NEVER,
    operation_timeout=100 * NEVER,  # A step of the clock must not end a call that is under way.
)
HERE = CommandAddress(())


class Cloud:
    """It has the four methods alone.  `workers` names its provider "ssh"."""

    kind, settle_time = "ssh", 0

    def __init__(self):
        self.machines, self.made, self.calls = {}, [], Counter()
        self.boots, self.is_blind = False, False
        self.lock, self._numbers = threading.RLock(), itertools.count()

    def called(self, method):
        with self.lock:
            self.calls[method] += 1

    def create(self, name, tags, shape, **about):
        self.called("create")
        with self.lock:
            key = f"m{next(self._numbers)}"
            self.machines[key] = Machine(key, name, tags, **about)
            self.made.append(monotonic())
        return key

    def list(self, tags):
        self.called("list")
        found = [] if self.is_blind else [*self.machines.copy().values()]
        return [replace(one, address=self.reach(one.id)) for one in found]

    def address(self, machine):
        self.called("address")
        return self.reach(machine)

    def reach(self, machine):
        return None if self.boots or self.is_blind or machine not in self.machines else HERE

    def destroy(self, machine):
        self.called("destroy")
        self.machines.pop(machine, None)
        return True

    def change(self, machine, **fields):
        self.machines[machine] = replace(self.machines[machine], **fields)


class Seller(Cloud):
    """It has offers, and refuses calls that come faster than its pace."""

    def __init__(self, stock=50, **pace):
        super().__init__()
        self.traits = Traits(Pace(**pace), lists_addresses=True, sells=True)
        self.stock = [Offer(f"o{n}", round(0.1 + n / 100, 2), host=f"h{n}") for n in range(stock)]
        self.orders, self.sold, self.refusals = [], set(), 0
        self._last = defaultdict(lambda: -math.inf)

    def called(self, method):
        with self.lock:
            least = getattr(self.traits.pace, method)
            if monotonic() - self._last[method] < least * 0.7:
                self.refusals += 1
                raise Throttled("too fast", retry_after=least)
            self._last[method] = monotonic()
        super().called(method)

    def offers(self, shape):
        self.called("offers")
        return [*self.stock]

    def rent(self, order):
        with self.lock:
            self.orders.append(order.offer.id)
            if order.offer.id in self.sold:
                raise OfferGone(f"{order.offer.id} is sold")
            return self.create(order.name, order.tags, order.shape)


class Told(NoNotices, NoSpending):
    """What a provider tells its cluster."""

    def __init__(self, limited=False):
        self.limited, self.waiting, self.warnings, self.rates = limited, {}, {}, []

    def is_limited(self):
        return self.limited

    def costs(self, identity, per_hour):
        self.rates.append(per_hour)

    def waits(self, identity, wait):
        self.waiting[identity] = wait and wait.what

    def warn(self, topic, text):
        self.warnings[topic] = text


def attempt(number):
    return AttemptIdentity(1, f"w-{number}", number + 1)


def spec(**options):
    made = workers(1).expand()["w-0"]
    return replace(made, shape=replace(made.shape, options=options))


@contextmanager
def providing(cloud, told=None):
    provider, told = MachinesProvider(cloud), told or Told()
    provider.send_notices_to(told)
    provider.watch_spending(told)
    try:
        yield provider
    finally:
        provider.close()


@contextmanager
def running(cloud, shape, **options):
    options = {"retry": RETRY, "debug_invariants": True, **options}
    with Cluster.start(shape, providers=[MachinesProvider(cloud)], **options) as cluster:
        yield cluster


def failures(cluster):
    """Of calls and of attempts, so far."""
    return [node.last_error for node in cluster.status(details=False).nodes if node.last_error]

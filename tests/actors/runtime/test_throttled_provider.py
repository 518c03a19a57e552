"""300 new nodes at a provider that allows five creates a second.

After the first 15 s, no second may have more than 3 times the mean of the 15 s around it.  The mean
of all seconds is no measure with the default waits: they double up to a minute, so that the rate
falls from 25 a second to less than one.  With waits of at most 10 s it is one, and is checked too;
a node then needs 17 to 20 creates, so their number is checked in the other cases.

With a `retry_after`, all nodes wait at least so long, and only the jitter spreads them.  Hence 1.0.
"""

from collections import Counter
from datetime import timedelta
from itertools import pairwise

import pytest

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.providers.memory import CallKind
from tests.kits.variants import proofs

pytestmark = pytest.mark.usefixtures("quiet_log")

NODES = 300
PER_SECOND = 5
SPREAD_FROM = 15
TICK = timedelta(milliseconds=250)
"""Deadlines that all differ would need a cycle each."""


class Throttled(SteppingWorld):
    """Leaks and invariants are checked once, at the end: there are thousands of rounds."""

    def __init__(self, retry, retry_after):
        super().__init__(shape(group(count=NODES)), retry=retry)
        self.cluster._driver._guard = None
        self.begun = self.now
        self.provider.creates_per_second = PER_SECOND
        self.provider.throttle_retry_after = retry_after

    @property
    def due_at(self):
        """At the next tick."""
        due = super().due_at
        return due and self.begun - (self.begun - due) // TICK * TICK

    def check(self):
        """Nothing, until `finally_check`."""

    def finally_check(self):
        super().check()

    def seconds(self, moments):
        return [(moment - self.begun).total_seconds() for moment in moments]


@pytest.mark.parametrize(
    ("retry", "retry_after", "has_short_waits"),
    [
        *proofs((RetryPolicy(seed=16), None, False)),
        (RetryPolicy(seed=16, jitter=1.0), timedelta(seconds=7), False),
        (RetryPolicy(seed=16, jitter=1.0, max_delay=timedelta(seconds=10)), None, True),
    ],
    ids=["defaults", "retry after 7 s", "waits of at most 10 s"],
)
@pytest.mark.slow
def test_300_nodes_on_a_rate_limited_provider_spread_their_retries_over_time_and_all_become_ready(
    retry, retry_after, has_short_waits
):
    world = Throttled(retry, retry_after)
    took = world.run_until(lambda: world.cluster.converged, within=600)
    world.finally_check()
    assert (len(world.ready), world.provider.world.creations()) == (NODES, NODES)

    # The waits are at least as long as the provider asks for.
    creates, tries = world.provider.world.calls(CallKind.CREATE_LEASE), {}
    for call, second in zip(creates, world.seconds(call.at for call in creates), strict=True):
        tries.setdefault(call.identity.node, []).append(second)
    waits = [after - before for times in tries.values() for before, after in pairwise(times)]
    assert min(waits) >= (retry_after.total_seconds() if retry_after else 0.01)

    # The creates are spread.  The provider grants ten of them within two seconds.
    counted = Counter(int(second) for times in tries.values() for second in times)
    buckets = [counted[second] for second in range(int(took) + 1)]
    late = buckets[SPREAD_FROM:]
    for second, count in enumerate(late, SPREAD_FROM):
        around = buckets[second - 7 : second + 8]
        assert count <= max(2 * PER_SECOND, 3 * sum(around) / len(around)), second

    if has_short_waits:
        assert max(late) <= 3 * sum(late) / len(late)
    else:
        assert max(map(len, tries.values())) < 10
        rejected = rejected_shares(world, creates)
        assert rejected == sorted(rejected, reverse=True)
        assert rejected[-1] < rejected[0] - 0.3


def rejected_shares(world, creates):
    """Of the first 15 s, the next 30, and the rest."""

    def by_period(moments):
        return Counter((s >= 15) + (s >= 45) for s in world.seconds(moments))

    asked = by_period(call.at for call in creates)
    made = by_period(lease.created_at for lease in world.provider.world.leases)
    return [1 - made[period] / asked[period] for period in range(3)]

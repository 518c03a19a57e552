"""Confirming that many machines are gone costs few listings."""

from contextlib import closing

import pytest

from cluster_reconciler.executors.machines import Order
from cluster_reconciler.executors.providers.vast.provider import VastProvider
from tests.kits.clocks import clock, paused_clock
from tests.kits.clouds.fake_vast import offer
from tests.kits.clouds.machines_kit import attempt, spec
from tests.kits.clouds.vast_api_kit import ANY, fake, own_user, vast

__all__ = ["clock", "fake", "own_user", "paused_clock", "vast"]


def adopt_machines(provider, vast, count):
    """Rent machines, and let the provider know them as if their nodes had logged in."""
    leases, ids = provider._leases, []
    for number in range(count):
        tags = leases._runner.tags(attempt(number), spec())
        ids.append(vast.rent(Order("name", tags, ANY, vast.offers(ANY)[0], "echo timer")))
        leases.records[attempt(number)] = leases.records.new(attempt(number), machine=ids[-1])
        leases.records[attempt(number)].has_had_login = True
    return ids


@pytest.mark.process
def test_lookups_of_a_hundred_lost_machines_share_one_listing(fake, vast, paused_clock):
    fake.offers = [offer(number) for number in range(101)]
    with closing(VastProvider(**fake.settings())) as provider:
        machines = adopt_machines(provider, vast, 101)
        for machine in machines[:100]:
            vast.destroy(machine)

        # when a lease check misses them, but the first returns to the list afterwards
        assert len(provider.list_leases(1)) == 1
        fake.rentals[int(machines[0])].ended = None
        paused_clock.advance(0.1)
        before = len(fake.calls("list"))
        found = [provider.find_lease(attempt(number)) is not None for number in range(100)]

        # then the lookups use one new listing
        assert found == [True] + [False] * 99
        assert (len(fake.calls("list")) - before, fake.throttled["list"]) == (1, 0)

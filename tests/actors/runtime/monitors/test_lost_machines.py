"""A real cluster confirms a loss only if the node is silent, and its provider can know."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.runtime.cluster_kit import identity, started
from tests.kits.waiting import NEVER_S, until

pytestmark = pytest.mark.usefixtures("quiet_log")


def await_listings(provider, count):
    enough = len(provider.world.calls(CallKind.LIST_LEASES)) + count
    until(lambda: len(provider.world.calls(CallKind.LIST_LEASES)) >= enough, "more listings")


def replaced(cluster):
    return sum(node.attempt > 6 for node in cluster.status(details=False).nodes)


def lose_six_nodes(cluster, provider):
    """Their replacements are listed, but never boot."""
    provider.endpoint_delay = timedelta(seconds=NEVER_S)
    truth = provider.list_leases
    provider.list_leases = lambda run: [x for x in truth(run) if x.identity.attempt > 6]
    for number in range(6):
        provider.lose(identity(f"g-{number}", number + 1), "it was taken")


@pytest.mark.parametrize(("answers", "at_once"), [(True, 2), (False, 6)])
def test_nodes_that_still_answer_wait_although_their_provider_denies_them(
    monkeypatch, answers, at_once
):
    monkeypatch.setattr(SwarmListener, "is_alive", lambda _self, _identity: answers)
    provider = MemoryProvider()
    with started(provider, 6, lease_check=0.01) as cluster:
        provider.find_lease = lambda _identity: None

        lose_six_nodes(cluster, provider)

        until(lambda: replaced(cluster) >= at_once, "the repairs begin")
        await_listings(provider, 10)
        assert replaced(cluster) == at_once

"""A real cluster confirms a loss only if the node is silent, and its provider can know."""

import threading
from contextlib import ExitStack
from datetime import timedelta

import pytest

from cluster_reconciler.actors.runtime.monitors import lost_machines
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


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_lookup_that_hangs_delays_only_its_own_cleanup_and_only_briefly(monkeypatch, is_answered):
    # given a lost node that waits for its turn, and whose lookup hangs
    monkeypatch.setattr(lost_machines, "LOOKUP_WAIT_S", NEVER_S if is_answered else 0.1)
    provider, asked, answers = MemoryProvider(), [], threading.Event()
    provider.destroys_at_any_time = False
    provider.find_lease = lambda one: asked.append(one) or (answers.wait(NEVER_S) and None)

    def machines():
        return {lease.identity for lease in provider.world.leases}

    with started(provider, 6, lease_check=0.01) as cluster, ExitStack() as cleanup:
        cleanup.callback(answers.set)
        lose_six_nodes(cluster, provider)
        until(lambda: asked, "a lookup has begun")
        await_listings(provider, 10)

        # when the node is removed
        cluster.scale(g=0)

        # then its machine goes after the lookup has returned, or has been awaited long enough
        if is_answered:
            until(lambda: machines() <= {asked[0]}, "the other machines are destroyed")
            assert machines() == {asked[0]}
            answers.set()
        until(lambda: not machines(), "all machines are destroyed")

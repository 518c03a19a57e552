"""Simulates jobs that lose their machines before their command begins.

The faults use internal fields, so this file is not in `data/`, and may follow a change of them.
"""

from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group, ProviderError, RetryPolicy, RunStore
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import Disposition, EndCause, LifeEnd


def outbid(_call, _lookup):
    """Answers a lookup as for a spot machine that has ended while it booted."""
    error = ProviderError("it was outbid", Disposition.ATTEMPT_ENDING)
    error.error = replace(error.error, machine_has_ended=True)
    raise error


def evict(provider, call, start):
    """Answers a start, and loses the machine before its node has joined."""
    auto_join, provider.auto_join = provider.auto_join, False
    start()
    provider.auto_join = auto_join
    provider.lose(call.identity, "it was evicted")


def unsent(call, stop):
    """Answers a stop as for a machine that never got its command."""
    stop()
    return LifeEnd(call.argument, EndCause.LOST, is_unsent=True)


def start_losing(state_file, pause):
    """Returns a cluster in which every rented machine is lost, and a list that names the node of
    each new machine. A node gets its next machine after `pause` seconds."""
    provider, rented = MemoryProvider(price_per_hour=0.5), []

    def rent(call, create):
        rented.append(call.identity.node)
        return create()

    for node in ("spot-0", "upload-0"):
        provider.script.create(node).play(rent, None)
    provider.script.lookup("spot-0").play(outbid, None)
    provider.script.start("upload-0").play(partial(evict, provider), None)
    provider.script.stop("upload-0").play(unsent, None)

    job = {"command": "train", "provider": "memory", "restart": "on-failure"}
    spot = Group("spot", retries=2, shape={"options": {"spot": "true"}}, **job)
    shape = ClusterShape(groups=[spot, Group("upload", retries=0, **job)])
    retry = RetryPolicy(initial_delay=timedelta(seconds=pause), max_delay=timedelta(seconds=pause))
    cluster = Cluster.start(shape, providers=[provider], retry=retry, store=RunStore(state_file))
    return cluster, rented

"""Clusters on real threads, whose machines are in memory."""

from datetime import timedelta

from cluster_reconciler.actors import Cluster, RetryPolicy
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.waiting import DEADLINE_S

QUICK = RetryPolicy(initial_delay=timedelta(milliseconds=20), jitter=0.0)


def identity(node, attempt):
    return AttemptIdentity(7, node, attempt)


def nodes(count, generation=1):
    return shape(group(count=count), generation=generation)


def start(provider=None, count=1, **options):
    """A cluster of the nodes `g-0`, `g-1`, ..."""
    providers = [provider or MemoryProvider()]
    return Cluster.start(
        **{"shape": nodes(count), "providers": providers, "retry": QUICK, **options}
    )


def started(provider=None, count=1, **options):
    """The same, with all nodes ready."""
    cluster = start(provider, count, **options)
    cluster.wait_converged(timeout=DEADLINE_S)
    return cluster


def first(events, kind):
    return next(event for event in events if event.kind is kind)

"""A retry policy that is changed while the cluster runs."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors import Cluster, RetryPolicy
from cluster_reconciler.actors.driver.interfaces import UpdateRetry
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER, op, shape
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.driver.driver_kit import Stepped
from tests.kits.waiting import DEADLINE_S


def test_a_new_retry_policy_applies_to_the_next_failure_but_not_the_current_wait():
    c = Stepped()
    [first] = c.drive()
    c.refuse(first, "sold out")
    c.tell(UpdateRetry(replace(NO_JITTER, initial_delay=timedelta(seconds=10))))
    assert c.drive() == []
    # the wait of 1 s stays, and the second one is twice the new first one
    [second] = c.advance(1)
    c.refuse(second, "sold out")
    assert c.advance(19.9) == []
    assert [effect.operation for effect in c.advance(0.1)] == [op(1, 3)]


def test_updating_the_retry_policy_keeps_the_random_seed_unless_a_new_seed_is_given():
    first = RetryPolicy(seed=5)
    with Cluster.start(shape(), providers=[MemoryProvider()], retry=first) as running:
        running.update_retry(RetryPolicy(jitter=0.25))
        kept = running.internals.assembly.driver._retry
        running.update_retry(RetryPolicy(seed=6))
        running.update_retry(RetryPolicy(jitter=0.0))
        given = running.internals.assembly.driver._retry
        with pytest.raises(ValueError, match="policy: expected a RetryPolicy, found 5"):
            running.update_retry(5)
    assert [kept, given] == [RetryPolicy(jitter=0.25, seed=5), RetryPolicy(jitter=0.0, seed=6)]


def test_a_retry_policy_update_is_traced_and_replays_identically(tmp_path):
    # given creates that fail before and after the change
    provider, trace = MemoryProvider(), tmp_path / "trace.jsonl"
    provider.script.create("g-0").refuse("sold out", times=6)
    quick = RetryPolicy(initial_delay=timedelta(milliseconds=10), seed=5)
    with Cluster.start(shape(), providers=[provider], retry=quick, trace=trace) as running:
        next(e for e in running.events(past=True) if e.kind is EventKind.RETRY)
        changed = RetryPolicy(initial_delay=timedelta(milliseconds=20), jitter=0.0)
        running.update_retry(changed)
        running.wait_converged(timeout=DEADLINE_S)

    header, *lines = read_trace(trace)
    replay = Replay(header)
    for line in lines:
        replay.feed(line)
    changes = [line.message for line in lines if isinstance(line.message, UpdateRetry)]
    assert (replay.difference, changes) == (None, [UpdateRetry(replace(changed, seed=5))])

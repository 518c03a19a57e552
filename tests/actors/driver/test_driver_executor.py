"""The optional methods of a host's executor: withdraw, expire and retire."""

from datetime import timedelta

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import JOINED, at, group, op, shape
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import LeaseAbsent, StartBootstrap
from tests.kits.driver.driver_kit import Stepped, Submitting, texts


class Raises(Submitting):
    def expire(self, operation):
        raise RuntimeError(f"no {operation}")

    withdraw = retire = expire


class Withdrawing(Submitting):
    """Says of every operation that it has not started."""

    def __init__(self):
        super().__init__(lambda _effect: None)
        self.retired, self.expired = [], []
        self.retire = self.retired.append

    def withdraw(self, _operation):
        return True

    def expire(self, operation):
        self.expired.append(operation)
        return True


def test_errors_from_the_executor_during_timeouts_and_cleanup_do_not_prevent_retries_or_node_deletion():
    # given two creates that expire, and an executor that cannot say whether they ran
    c = Stepped(shape(group(count=2)), executor=Raises(lambda _: None))
    c.drive()
    c.advance(120)

    # then both are ambiguous and tried again
    assert [c.node(f"g-{i}").retry.ambiguous_operation for i in (0, 1)] == [op(1, 1), op(2, 1)]
    assert [effect.operation for effect in c.advance(1)] == [op(1, 2), op(2, 2)]
    assert texts(c, EventKind.WARNING)[0] == (
        "the executor failed to expire op(1,1), it is taken to run: RuntimeError('no op(1,1)')"
    )

    # and the nodes can be deleted
    effects = c.scale(0)
    for _ in range(4):
        for effect in [*effects, *c.advance(200)]:
            c.succeed(effect, LeaseAbsent())
        effects = c.drive()
    assert (c.state.nodes, c._driver._history.failures) == ({}, {})
    retired = "attempt 1 of g-0 could not be retired: RuntimeError('no 1')"
    assert (retired, "g-0", 1) in [(event.text, event.node, event.attempt) for event in c.events]


def test_a_timed_out_provider_call_that_never_began_is_recorded_as_definitely_not_run():
    executor = Withdrawing()
    c = Stepped(executor=executor)
    c.drive()
    c.advance(120)
    retry = c.node().retry
    assert (retry.ambiguous_operation, retry.next_effect_at) == (None, at(121))
    c.advance(1)
    c.scale(0)
    assert (c.state.nodes, executor.retired) == ({}, [1])


JOIN_IN_60_S = RetryPolicy(jitter=0.0, join_timeout=timedelta(seconds=60))


def test_a_nodes_join_timeout_does_not_cut_short_a_provider_call_that_has_a_later_deadline():
    executor = Withdrawing()
    c = Stepped(retry=JOIN_IN_60_S, executor=executor)
    c.bootstrapping()
    c.advance(50)
    [_hand_over] = c.seen(JOINED)
    c.advance(60)
    assert (executor.expired, c.node().record.failed_at) == ([], at(110))


def test_a_node_start_that_times_out_before_reaching_the_provider_is_retried_on_the_same_machine():
    executor = Withdrawing()
    c = Stepped(retry=JOIN_IN_60_S, executor=executor)
    start = c.leased()
    [again] = c.advance(121)
    assert executor.expired == [start.operation]
    assert (again.operation.sequence, c.node().record.failed_at) == (3, None)
    assert isinstance(again.command, StartBootstrap)

"""Large shapes: what one changed node costs, and how many operations run at once.

The cost is counted in executed lines of Python, which the load of the machine does not change.  Calls
into C are timed, by the processor time of this thread.  `cluster-reconciler bench` has finer times,
and `python -m tests.proofs.checks leaks` steps 100 000 attempts.
"""

import sys
import time

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.messages import DEFAULT_IN_FLIGHT, CreateLease, NodeLost, StartBootstrap
from tests.kits.driver.replies import shape_of, simulated_success_replies
from tests.kits.runtime.leaks import WARM_UP, FailingForLong, grown

pytestmark = pytest.mark.usefixtures("quiet_log")

TRIES = 5


class Instant:
    """An executor whose every operation succeeds at once."""

    cluster = None

    def submit(self, effect):
        result, *news = simulated_success_replies(effect)
        for message in news:
            self.cluster.tell(message)
        return result


def large(nodes, limit=None, executor=None):
    """A cluster that has not begun; by default all of its nodes may be made at once."""
    return SteppingCluster(
        shape_of(nodes, in_flight=None if limit == DEFAULT_IN_FLIGHT else limit or nodes),
        retry=NO_JITTER,
        executor=executor,
        check_invariants=False,
    )


def converged(nodes):
    executor = Instant()
    executor.cluster = cluster = large(nodes, executor=executor)
    cluster.drive()
    assert cluster.converged
    return cluster


def lines_of(work):
    """How many lines of Python the work executes."""
    count, before = 0, sys.gettrace()

    def trace(_frame, event, _argument):
        nonlocal count
        count += event == "line"
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count


def processor_seconds_of(work):
    """The best of `TRIES`."""
    took = []
    for _ in range(TRIES):
        began = time.thread_time()
        work()
        took.append(time.thread_time() - began)
    return min(took)


def nothing_changes(cluster):
    cluster.trigger()
    return cluster.drive()


def one_node_is_lost(cluster):
    """The oldest: it has not failed before, so it is back after a second."""
    node = min(cluster.state.nodes.values(), key=lambda node: node.attempt)
    cluster.observe(node.record.logical_node_id, node.attempt, NodeLost("its power failed"))
    return [*cluster.drive(), *cluster.advance(1)]


def one_node_more(cluster):
    first, *others = cluster.desired.groups
    groups = (replace(first, count=first.count + 1), *others)
    cluster.update_desired(replace(cluster.desired, generation=-1, groups=groups))
    return cluster.drive()


@pytest.fixture(scope="module")
def clusters():
    """Converged ones by their number of nodes.  Each test leaves them converged."""
    return {nodes: converged(nodes) for nodes in (1_000, 10_000)}


@pytest.mark.slow
@pytest.mark.parametrize("change", [one_node_is_lost, one_node_more])
def test_the_work_to_reconcile_one_changed_node_grows_at_most_linearly_with_cluster_size(
    change, clusters
):
    costs = {}
    for nodes, cluster in clusters.items():
        passes, dispatched = cluster.passes, []
        lines = lines_of(lambda: dispatched.extend(change(cluster)))
        assert cluster.converged
        assert len({effect.node for effect in dispatched}) == 1
        costs[nodes] = lines / (cluster.passes - passes)
    assert costs[10_000] < 10 * costs[1_000] * 1.05
    assert costs[10_000] / 10_000 < 30


@pytest.mark.slow
@pytest.mark.parametrize("change", [nothing_changes, one_node_is_lost, one_node_more])
def test_a_planning_cycle_over_ten_thousand_nodes_takes_far_less_than_a_second(change, clusters):
    seconds = {}
    for nodes, cluster in clusters.items():
        passes = cluster.passes
        best = processor_seconds_of(lambda: change(cluster))
        assert cluster.converged
        seconds[nodes] = best * TRIES / (cluster.passes - passes)
    assert seconds[10_000] < 0.5
    assert seconds[10_000] < 30 * seconds[1_000]  # Ten times would be linear.


@pytest.mark.slow
@pytest.mark.parametrize("limit", [DEFAULT_IN_FLIGHT, 200])
def test_starting_10000_nodes_obeys_the_limit_on_concurrent_provider_calls_and_shows_why_the_rest_wait(
    limit,
):
    cluster = large(10_000, limit)
    assert len(cluster.drive()) == limit
    status = cluster.status()
    waits = [node.waits_for for node in status.nodes]
    assert waits.count("its turn under its provider's limit") == 10_000 - limit
    assert status.counts.starting == status.counts.wanted == 10_000


def test_a_thousand_nodes_converge_within_the_limit_on_concurrent_provider_calls():
    cluster, most = large(1_000, DEFAULT_IN_FLIGHT), 0
    while effects := cluster.drive():
        acquiring = [e for e in effects if isinstance(e.command, CreateLease | StartBootstrap)]
        most = max(most, len(acquiring))
        for effect in effects:
            for reply in simulated_success_replies(effect):
                cluster.tell(reply)
    assert most == DEFAULT_IN_FLIGHT == 64
    assert (cluster.converged, cluster.state.next_attempt_id) == (True, 1_001)


@pytest.mark.slow
def test_a_thousand_failed_attempts_leak_no_resources():
    life = FailingForLong()
    try:
        life.run(WARM_UP)
        first = life.level()
        life.run(WARM_UP + 1_000)
        assert grown(first, life.level()) == []
    finally:
        life.close()


def test_the_leak_detector_notices_extra_open_files_and_memory():
    life = FailingForLong(nodes=1)
    try:
        first = life.level()
        kept = [bytearray(1) for _ in range(5_000)]
        with open("/dev/null", encoding="ascii"):
            found = grown(first, life.level())
        assert [line.partition(":")[0] for line in found] == ["files", "blocks"]
        assert len(kept) == 5_000
    finally:
        life.close()

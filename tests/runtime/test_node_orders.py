"""`restart`, `stop_nodes` and `start_nodes` of a cluster on real threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler.messages import ShapeRefused
from tests.runtime.cluster_kit import nodes, started
from tests.trace.replay_kit import proved


def test_orders_of_many_callers_all_count_and_leave_the_generation_to_the_caller(tmp_path):
    with started(count=6, trace=tmp_path / "trace") as cluster, ThreadPoolExecutor() as callers:
        before = cluster.shape

        list(callers.map(cluster.stop_nodes, ["g-0", "g-1", "g-2", "g-3"]))
        cluster.update_desired(before)
        cluster.restart("g")
        assert [node.restarts for node in cluster.wait_converged(20).nodes] == [0, 0, 0, 0, 1, 1]
        cluster.update_desired(nodes(7, generation=2))
        cluster.start_nodes(["g-0", "g-1"])

        assert cluster.wait_converged(20).counts.ready == 5
        assert cluster.shape.stopped == ("g-2", "g-3")
    proved(tmp_path / "trace")


@pytest.mark.parametrize("names", [None, [0], "h"])
def test_what_is_no_name_of_a_node_is_refused(names):
    with started() as cluster, pytest.raises(ShapeRefused, match="node"):
        cluster.restart(names)

"""`restart`, `stop_nodes` and `start_nodes` of a cluster on real threads."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import ShapeRefused
from tests.kits.runtime.cluster_kit import nodes, start, started
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S, until


def test_nodes_stopped_concurrently_all_stay_stopped_across_cluster_updates(tmp_path):
    with started(count=6, trace=tmp_path / "trace") as cluster, ThreadPoolExecutor() as callers:
        before = cluster.shape

        list(callers.map(cluster.stop_nodes, ["g-0", "g-1", "g-2", "g-3"]))
        cluster.update_desired(before)
        cluster.restart("g")
        assert [node.restarts for node in cluster.wait_converged(DEADLINE_S).nodes] == [
            0,
            0,
            0,
            0,
            1,
            1,
        ]
        cluster.update_desired(nodes(7, generation=2))
        cluster.start_nodes(["g-0", "g-1"])

        assert cluster.wait_converged(DEADLINE_S).counts.ready == 5
        assert cluster.shape.stopped == ("g-2", "g-3")
    proved(tmp_path / "trace")


@pytest.mark.parametrize("names", [None, [0], "h"])
def test_restart_refuses_invalid_or_unknown_node_names(names):
    with started() as cluster, pytest.raises(ShapeRefused, match="node"):
        cluster.restart(names)


class Keeping(MemoryProvider):
    unattended = timedelta(minutes=1)

    def expect(self, identity, spec, lease_id):
        pass

    def close(self):
        pass


def test_a_new_reconciler_does_not_start_a_stopped_node_during_a_rolling_update(tmp_path):
    provider, store = Keeping(), tmp_path / "store"
    before = started(provider, 4, store=store)
    before.stop_nodes("g-3")
    before.wait_converged(DEADLINE_S)
    before.close(drain=False)
    provider.script.start("g-0").never_join(times=None)
    changed = replace(nodes(4), groups=(replace(nodes(4).groups[0], role="b", max_unavailable=1),))

    with start(provider, shape=changed, store=store, debug_invariants=True) as cluster:
        until(lambda: cluster.status().counts.ready == 2, "two nodes are attached")

        assert cluster.shape.stopped == ("g-3",)
        assert [node.attempt for node in cluster.status().nodes[1:]] == [2, 3, None]

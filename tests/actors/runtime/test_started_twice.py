"""A notebook's cell that starts a cluster is run again."""

import pytest

from cluster_reconciler import Cluster, ClusterShape, ProcessProvider, RunLocked


@pytest.mark.parametrize("folder", [None, "state", "link"])
def test_starting_the_same_run_twice_in_a_program_raises_run_locked(tmp_path, folder):
    shape, provider = ClusterShape(groups=()), ProcessProvider(tmp_path / "state")
    (tmp_path / "link").symlink_to("state")
    with Cluster.start(shape, providers=[provider]):
        second = ProcessProvider(tmp_path / folder) if folder else provider

        with pytest.raises(RunLocked, match=r"this program already manages this run.*close"):
            Cluster.start(shape, providers=[second])

    second.close()
    Cluster.start(shape, providers=[ProcessProvider(tmp_path / "state")]).close()

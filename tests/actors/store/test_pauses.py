"""What the next reconciler does with the pause before a job's retry."""

from datetime import timedelta

import pytest

from cluster_reconciler import Cluster, RetryPolicy
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.start_cluster import state_store_for_run
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.testing.words import shape
from tests.kits.decider.lives_kit import job
from tests.kits.runtime.keeping import Keeping
from tests.kits.waiting import until

pytestmark = pytest.mark.usefixtures("quiet_log")
HOUR = timedelta(hours=1)
FILE = """
providers.slurm = {{ {} }}
groups.g = {{ provider = "slurm", command = "false", restart = "on-failure" }}
"""


@pytest.mark.parametrize(("keys", "starts"), [('reconciler = "job"', 1), ("", 2)])
def test_a_pass_sits_out_the_pause_before_a_retry_but_another_takeover_ends_it(
    tmp_path, keys, starts
):
    def reconciler():
        store = state_store_for_run(load(str(file)).loaded, RunFolder(tmp_path))
        retry = RetryPolicy(initial_delay=HOUR, max_delay=HOUR)
        return Cluster.start(shape(job()), providers=[provider], retry=retry, store=store)

    def pauses(cluster):
        [node] = cluster.status().nodes
        return node.wait_kind == "restart" and node.until - cluster.status().at > HOUR / 4

    # given a job that has failed, and pauses
    provider, file = Keeping(), tmp_path / "cluster.toml"
    file.write_text(FILE.format(keys))
    first = reconciler()
    [life] = until(lambda: provider.lives.running, "it runs")
    provider.exit(life.identity, 1)
    until(lambda: pauses(first), "it pauses")
    first.close(drain=False)

    # when
    with reconciler() as second:
        until(lambda: pauses(second) or provider.lives.running, "it pauses or runs")

        # then
        assert len(provider.lives.started) == starts

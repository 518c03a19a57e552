"""The public `Cluster` as a class: what it loads, and how programs extend and inspect it."""

import inspect
import json
import os
import pydoc
import subprocess
import sys
from unittest import mock

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider

IN_MEMORY = """
import json, sys
from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider

job = Group("train", command="echo loss 3", restart="on-failure", scalars={"loss": "loss {}"})
with Cluster.start(ClusterShape(groups=[job]), providers=[ProcessProvider()]) as cluster:
    cluster.wait_finished(60)
parts = {name.split(".")[2] for name in sys.modules if name.startswith("cluster_reconciler.actors.")}
lines = [line.text for line in cluster.logs()]
print(json.dumps([sorted(parts), lines, cluster.results().rows[0]["loss"]]))
"""


@pytest.mark.process
def test_a_cluster_in_memory_loads_no_service_until_its_results_are_read(tmp_path):
    # when a fresh process runs a job that prints, without a store
    env = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
    command = [sys.executable, "-c", IN_MEMORY]
    printed = subprocess.check_output(command, cwd=tmp_path, env=env, timeout=120)
    parts, lines, loss = json.loads(printed)

    # then it has loaded nothing above the runtime, and can still read the job afterwards
    assert "runtime" in parts
    assert {"control", "resume", "service", "start"}.isdisjoint(parts)
    assert lines == ["loss 3"]
    assert loss == 3


def test_a_subclass_starts_as_itself_and_its_close_ends_the_with_block():
    closed = []

    class Own(Cluster):
        def close(self, drain=True):
            super().close(drain)
            closed.append(self.possibly_left())

    with Own.start(shape(group()), providers=[MemoryProvider()]) as cluster:
        assert isinstance(cluster, Own)
        assert cluster.wait_converged(60).counts.ready

    assert closed == [()]


def test_cluster_offers_every_public_method_of_the_running_cluster_with_its_help():
    names = {name for name in dir(RunningCluster) if not name.startswith("_")} - {"end"}
    assert names <= {*vars(Cluster)}
    assert all(inspect.getdoc(getattr(Cluster, name)) for name in names)
    assert "drain(self, timeout" in pydoc.plain(pydoc.render_doc(Cluster))


def test_a_mock_of_cluster_checks_the_arguments_of_its_methods():
    cluster = mock.create_autospec(Cluster, instance=True)

    cluster.wait_converged(timeout=3)

    cluster.wait_converged.assert_called_once_with(3)

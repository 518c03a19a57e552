"""The public `Cluster` as a class: what it loads, and how programs extend and inspect it."""

import inspect
import json
import os
import pydoc
import subprocess
import sys
from unittest import mock

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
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


class Saving(Cluster):
    """A host's cluster, which notes the calls that reach its own methods."""

    @classmethod
    def start(cls, *args, **options):
        cluster = super().start(*args, **options)
        cluster.calls = []
        return cluster

    def drain(self, timeout=None):
        self.calls.append("drain")
        super().drain(timeout)

    def end(self):
        self.calls.append("end")


def shape_file(folder):
    path = folder / "cluster.toml"
    path.write_text('[groups.web]\ncommand = "true"\ncount = 0\n')
    return path


STARTS = {
    "in memory": lambda _: Saving.start(shape(group()), providers=[MemoryProvider()]),
    "with a store": lambda folder: Saving.start(
        shape(group()), providers=[MemoryProvider()], store=folder / "store"
    ),
    "served": lambda _: Saving.start(shape(group()), providers=[MemoryProvider()], serve="own"),
    "from a file": lambda folder: Saving.from_file(shape_file(folder)),
    "from a served file": lambda folder: Saving.from_file(shape_file(folder), serve=True),
}


@pytest.mark.parametrize("way", STARTS)
def test_a_subclass_starts_as_itself_and_its_drain_ends_the_with_block(way, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)

    with STARTS[way](tmp_path) as cluster:
        assert type(cluster) is Saving

    assert cluster.calls == ["drain"]
    assert cluster.possibly_left() == ()


@pytest.mark.parametrize(
    ("call", "patched"),
    [
        (lambda cluster: cluster.scale(), "update_desired"),
        (lambda cluster: cluster.wait_converged(60), "status"),
        (lambda cluster: cluster.rerun_failed(), "status"),
        (lambda cluster: cluster.update_code(), "edited_code"),
        (lambda cluster: cluster.close(), "drain"),
        (lambda cluster: cluster.close(), "unchecked"),
    ],
)
def test_a_patched_method_is_called_by_the_methods_that_build_on_it(call, patched):
    with (
        Cluster.start(shape(group()), providers=[MemoryProvider()]) as cluster,
        mock.patch.object(cluster, patched, wraps=getattr(cluster, patched)) as method,
    ):
        call(cluster)

        assert method.called


def test_the_help_of_cluster_describes_every_public_method():
    names = [name for name in dir(Cluster) if not name.startswith("_")]
    assert all(inspect.getdoc(getattr(Cluster, name)) for name in names)
    assert "drain(self, timeout" in pydoc.plain(pydoc.render_doc(Cluster))


def test_a_mock_of_cluster_checks_the_arguments_of_its_methods():
    cluster = mock.create_autospec(Cluster, instance=True)

    cluster.wait_converged(timeout=3)

    cluster.wait_converged.assert_called_once_with(3)


@pytest.mark.process
def test_results_has_the_jobs_if_the_cluster_is_closed_while_it_is_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    job = Group("train", command="true", restart="never")
    with Cluster.start(ClusterShape(groups=[job]), providers=[ProcessProvider()]) as cluster:
        cluster.wait_finished(60)

        def close_first(**options):
            del cluster.status
            cluster.close()
            return cluster.status(**options)

        cluster.status = close_first

        assert [row["state"] for row in cluster.results().rows] == ["succeeded"]

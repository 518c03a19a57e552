"""The records of jobs whose inputs take long to hash."""

import threading

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.shapes.shape_file import load
from cluster_reconciler.executors import fingerprints, made_from
from cluster_reconciler.executors.providers.process import ProcessProvider
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def two_tasks(folder, command):
    (folder / "data").write_text("first")
    (folder / "cluster.toml").write_text(
        "[groups.t]\ncount = 2\nparallel = 1\nrestart = 'never'\ninputs = { data = 'data' }\n"
        f"command = '{command}'"
    )
    shape = load(str(folder / "cluster.toml")).loaded.shape
    return Cluster.start(shape, providers=[ProcessProvider(folder / "state")])


def recorded(cluster, outcome="succeeded"):
    jobs = cluster.internals.recorder.latest().values()
    return [job.made_from.inputs["data"] for job in jobs if job.outcome == outcome]


def test_tasks_do_not_wait_for_slow_data_and_get_its_fingerprint_later(tmp_path, monkeypatch):
    # given data that is still being read when the second task has started
    is_read = threading.Event()
    monkeypatch.setattr(fingerprints, "digest_of", lambda *_: is_read.wait(120) and b"1")
    command = f"cd {tmp_path}; mkdir first || until test -e go; do sleep 0.05; done"
    with two_tasks(tmp_path, command) as cluster:
        until(lambda: recorded(cluster) == recorded(cluster, "started") == [None], "t-1 starts")

        # when the reading ends before that task
        is_read.set()
        sources = made_from.Sources(inputs={"data": f"{tmp_path}/data"})
        data = cluster.internals.recorder.fingerprinter.now(sources, wait_s=None).inputs["data"]
        (tmp_path / "go").touch()

        # then
        until(lambda: recorded(cluster) == [data, data], "both tasks have the fingerprint")

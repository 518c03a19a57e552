"""The records of jobs whose inputs take long to hash."""

import threading

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.shapes.shape_file import load
from cluster_reconciler.executors import fingerprints
from cluster_reconciler.executors.providers.process import ProcessProvider
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


def two_tasks(folder):
    (folder / "data").write_text("first")
    (folder / "cluster.toml").write_text(
        "[groups.t]\ncount = 2\nparallel = 1\nrestart = 'never'\ninputs = { data = 'data' }\n"
        "command = 'true'"
    )
    shape = load(str(folder / "cluster.toml")).loaded.shape
    return Cluster.start(shape, providers=[ProcessProvider(folder / "state")])


def recorded(cluster):
    jobs = cluster.internals.recorder.latest().values()
    return [job.made_from.inputs["data"] for job in jobs if job.outcome == "succeeded"]


def test_tasks_run_without_waiting_for_their_input_files_to_be_hashed(tmp_path, monkeypatch):
    # given data that is still being read when both tasks have ended
    is_read = threading.Event()
    monkeypatch.setattr(fingerprints, "digest_of", lambda *_: is_read.wait(DEADLINE_S) and b"1")
    with two_tasks(tmp_path) as cluster:
        until(lambda: recorded(cluster) == [None, None], "both tasks succeed")

        # when
        is_read.set()

        # then
        until(lambda: all(recorded(cluster)), "both tasks have a fingerprint")
        scan = cluster.internals.recorder.fingerprinter.scan(f"{tmp_path}/data", None)
        assert recorded(cluster) == [scan.fingerprint] * 2

"""A group with results and no `restart` is a job, however it is declared, unless it serves."""

import json
from pathlib import Path

import pytest

from cluster_reconciler import BootSpec, Cluster, ClusterShape, Group, Lifecycle, load_shape
from cluster_reconciler.actors.runs.manager.python_shape import to_shape_file_data
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.executors.providers.process import ProcessProvider

OUTPUTS = {"command": "train", "outputs": ["model.pt"]}
LISTED = [{"name": "process", "parallel": 1}, {"name": "docker", "image": "python"}]
CLIENT = {"command": "ask", "env": {"DB": "address:t-0"}}


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def in_a_file(groups):
    Path("cluster.json").write_text(json.dumps({"groups": groups}))
    return load_shape("cluster.json").shape


def specs(groups):
    return [Group(name, **keys) for name, keys in groups.items()]


def given_to_up(shape):
    return in_a_file(to_shape_file_data(shape, "run", None, None)["groups"])


def as_a_dict_for_up(groups):
    return given_to_up({"groups": groups})


def as_groups_for_up(groups):
    return given_to_up(specs(groups))


def loaded_for_up(groups):
    return given_to_up(in_a_file(groups))


def jobs_of(shape):
    """Return whether the group `t` is a job, which must be the same on all its providers."""
    [is_job] = {g.boot.is_job for g in shape.on_each_provider() if g.group_id == "t"}
    return is_job


@pytest.mark.parametrize("declare", [in_a_file, as_a_dict_for_up, as_groups_for_up, loaded_for_up])
@pytest.mark.parametrize(
    ("keys", "others", "is_job"),
    [
        (OUTPUTS, {}, True),
        ({"command": "train", "checkpoints": ["ckpt"]}, {}, True),
        ({"command": "train", "summary": "m.json"}, {}, True),
        ({"command": "train", "scalars": {"loss": "loss {}"}}, {}, True),
        ({"command": "train", "boot": {"lifecycle": {"outputs": ["m"]}}}, {}, True),
        (OUTPUTS | {"together": True, "count": 2}, {}, True),
        (OUTPUTS | {"provider": LISTED}, {}, True),
        ({"command": "serve"}, {}, False),
        ({"command": "serve", "outputs": []}, {}, False),
        (OUTPUTS | {"restart": "always"}, {}, False),
        (OUTPUTS | {"restart": "always", "provider": LISTED}, {}, False),
        (OUTPUTS | {"ready": {"port": 80}}, {}, False),
        (OUTPUTS | {"provider": "docker", "image": "db", "ports": ["80"]}, {}, False),
        (OUTPUTS | {"max_unavailable": 1}, {}, False),
        (OUTPUTS | {"min_healthy_time": 5}, {}, False),
        (OUTPUTS, {"client": CLIENT}, False),
        (OUTPUTS | {"restart": "never", "ready": {"port": 80}}, {}, True),
    ],
)
def test_the_kind_of_a_group(declare, keys, others, is_job):
    assert jobs_of(declare({"t": keys, **others})) is is_job


@pytest.mark.parametrize("declare", [as_a_dict_for_up, as_groups_for_up])
def test_a_lifecycle_made_in_python_keeps_its_restart(declare):
    boot = BootSpec(lifecycle=Lifecycle(restart="always", outputs=("log",)))

    assert not jobs_of(declare({"t": {"command": "serve", "boot": boot}}))


def test_a_group_becomes_a_service_when_a_shape_with_its_address_starts_or_is_applied():
    alone, both = (
        ClusterShape(groups=specs(g)) for g in ({"t": OUTPUTS}, {"t": OUTPUTS, "c": CLIENT})
    )
    cluster = SteppingCluster(alone)
    assert jobs_of(cluster.shape)

    cluster.update_desired(both)

    assert not jobs_of(cluster.shape)
    assert not jobs_of(SteppingCluster(both).shape)


@pytest.mark.process
def test_a_programs_cluster_runs_the_job_once_and_keeps_the_addressed_group_as_a_service():
    db = Group("t", command="exec sleep 600", outputs=["db"])
    job = Group("c", command="echo $DB >> seen", outputs=["seen"], env=CLIENT["env"])

    with Cluster.start(ClusterShape(groups=[db, job]), providers=[ProcessProvider()]) as cluster:
        cluster.wait_finished(60)

        assert not jobs_of(cluster.shape)
        assert Path("outputs/c-0/seen").read_text() == "127.0.0.1\n"

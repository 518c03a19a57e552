"""A container to which Vast.ai gives no API key of its own cannot destroy itself."""

import pytest

from cluster_reconciler import Cluster, ClusterShape, EventKind, Group, VastProvider
from cluster_reconciler.executors.providers.remote.machines import timers
from tests.kits.clouds.vast_kit import environment, project_at_vast
from tests.kits.ssh.ssh_kit import first


@pytest.mark.server
def test_an_empty_container_key_gives_the_warning_about_a_missing_timer(tmp_path, monkeypatch):
    monkeypatch.setattr(timers, "TIMEOUT_S", 0)
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    group = Group("w", provider="vast", image="pytorch/pytorch", command="exec sleep 1000")
    with project_at_vast(tmp_path, speed=20, load=0.1) as project:
        project.fake.env["CONTAINER_API_KEY"] = ""
        provider = VastProvider(**project.fake.settings())

        with Cluster.start(ClusterShape(groups=[group]), providers=[provider]) as cluster:
            assert "w-0" in first(cluster, EventKind.WARNING, "no self-destruct timer runs")
            first(cluster, EventKind.READY, "")

        assert [rental.destroyed_by for rental in project.fake.rentals.values()] == ["account"]

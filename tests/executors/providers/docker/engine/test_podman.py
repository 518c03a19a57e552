"""Where Podman differs from Docker."""

import shutil
from types import SimpleNamespace

import pytest

from cluster_reconciler import Group, ProviderError
from cluster_reconciler.executors.providers.docker.engine import host_config
from cluster_reconciler.executors.providers.docker.engine.api import EngineVersion
from tests.kits.docker.docker_kit import Node
from tests.kits.docker.engines import own_engine

with_podman = pytest.mark.skipif(not shutil.which("podman"), reason="Podman is not installed")


@pytest.fixture(scope="module")
def running_engine():
    with own_engine("podman") as engine:
        yield engine


@pytest.mark.parametrize(
    ("gpus", "others", "names"),
    [
        ("all", [], ["nvidia.com/gpu=all"]),
        ("2", [], ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]),
        ("device=GPU-a", ["amd.com/gpu=1"], ["nvidia.com/gpu=GPU-a", "amd.com/gpu=1"]),
    ],
)
def test_gpus_are_requested_as_cdi_devices_on_podman_5_4(gpus, others, names):
    engine = SimpleNamespace(version=lambda: EngineVersion(True, "5.4.0-dev", "linux", "amd64"))

    request = host_config.adapt_to_engine(
        {"HostConfig": host_config.device_fields(gpus, others)}, engine
    )

    assert request == {"HostConfig": {"DeviceRequests": [{"Driver": "cdi", "DeviceIDs": names}]}}


@pytest.mark.server
@with_podman
def test_gpus_and_cdi_devices_on_an_old_podman_fail_with_the_version_in_the_error(make, engine):
    version = engine.api.version()["Version"]
    if tuple(map(int, version.split(".")[:2])) >= host_config.PODMAN_WITH_CDI:
        pytest.skip(f"Podman {version} takes CDI devices")

    for settings in ({"gpus": "all"}, {"devices": ["vendor.com/fake=0"]}):
        with pytest.raises(ProviderError, match=f"Podman {version} cannot give .*; use Podman 5.4"):
            Node(make(**settings))

    findings = make().diagnose([Group("w", provider="box", gpus="all")])
    assert [version in one.text for one in findings if one.level == "error"] == [True]
    assert engine.containers() == []


@pytest.mark.server
@with_podman
def test_podman_refuses_a_mount_until_its_source_exists(make, engine, tmp_path):
    with pytest.raises(
        ProviderError, match=f"does not exist: {tmp_path}/data; create that path on the"
    ):
        Node(make(mounts=[f"{tmp_path}/data:/data"]))
    assert not (tmp_path / "data").exists() and engine.containers() == []

    (tmp_path / "data").mkdir()
    Node(make(mounts=[f"{tmp_path}/data:/data"])).start().ready()

    assert len(engine.containers()) == 1


@pytest.mark.server
@with_podman
def test_podman_provider_warns_that_the_ports_setting_has_no_effect_with_host_networking(
    make, told
):
    Node(make(ports=["8080:80"])).start().ready()

    assert [*told.warnings.values()] == ['web: ports has no effect with network = "host"']

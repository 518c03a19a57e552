"""Values, and the choice of the engine.  No engine is needed."""

import docker
import pytest

from cluster_reconciler import DockerProvider, ProviderError
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.docker.engine import configuration
from tests.kits.docker.docker_kit import shape


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [
        ("image", "host:5000/a/b:V1", "Python"),
        ("memory", "1.5GiB", "512"),
        ("shm_size", "64m", "much"),
        ("cpus", 0.5, 0),
        ("gpus", "2", 2),
        ("mounts", ["/a b:/c:ro"], ["./a:/c"]),
        ("mounts", ["cache:/c"], "cache:/c"),
        ("ports", ["[::1]:53:53/udp", "127.0.0.1::80"], ["70000:80"]),
        ("mounts", ["/a:/c:ro,Z"], ["/a:/c:ro,rw"]),
        ("devices", ["/dev/a", "/dev/a:r", "/dev/a:/dev/b:rw", "amd.com/gpu=0"], ["/dev/a b"]),
        ("ulimits", ["memlock=-1", "nofile=1:2"], ["nofile=2:1"]),
        ("cap_add", ["SYS_PTRACE"], "SYS_PTRACE"),
        ("security_opt", ["seccomp=unconfined"], ["seccomp=profile.json"]),
        ("ipc", "host", "shared"),
        ("host", "ssh://me@box:22", "box"),
    ],
)
def test_docker_provider_rejects_an_invalid_setting_and_names_the_key(key, good, bad):
    DockerProvider(**{key: good}).close()

    with pytest.raises(ValueError, match=f"^{key}: expected "):
        DockerProvider(**{key: bad})


@pytest.mark.parametrize(
    ("gpus", "asked"),
    [("all", {"Count": -1}), ("2", {"Count": 2}), ("device=0,1", {"DeviceIDs": ["0", "1"]})],
)
def test_the_gpus_setting_becomes_a_docker_device_request(gpus, asked):
    spec = shape(image="a", options={"gpus": gpus}).expand()["web-0"]

    request = containers.container_creation_request(spec, {}, (), {}, {}, 1)

    assert request["HostConfig"]["DeviceRequests"] == [{**asked, "Capabilities": [["gpu"]]}]


def test_the_docker_engine_address_comes_from_the_configuration_source_with_the_highest_precedence(
    tmp_path, monkeypatch
):
    def chosen(host=""):
        return configuration.locate_engine(host).url.removeprefix(f"unix://{tmp_path}/")

    monkeypatch.setattr(configuration, "SYSTEM_SOCKETS", (f"{tmp_path}/a", f"{tmp_path}/b"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.delenv("DOCKER_HOST")
    (tmp_path / "podman").mkdir()
    for name in ("podman/podman.sock", "docker.sock", "a"):
        (tmp_path / name).touch()
        assert chosen() == name
    docker.ContextAPI.create_context("other", host=f"unix://{tmp_path}/context")
    docker.ContextAPI.set_current_context("other")
    assert chosen() == "context"
    monkeypatch.setenv("DOCKER_CONTEXT", "mistyped")
    with pytest.raises(ProviderError, match="no Docker context 'mistyped'"):
        chosen()
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/variable")
    assert (chosen(), chosen(f"unix://{tmp_path}/key")) == ("variable", "key")


def test_the_error_for_a_missing_docker_engine_names_the_socket():
    with pytest.raises(
        ProviderError, match="/none does not answer: No such file or directory; start the engine"
    ):
        DockerProvider().list_leases(1)

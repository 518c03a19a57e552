"""What `doctor` learns from a real engine, without a pull or a container."""

import json
from contextlib import closing

import pytest

from cluster_reconciler import DockerProvider, Group
from tests.kits.docker.servers import Registry, serving


def levels(provider, **keys):
    findings = provider.diagnose([Group("w", provider="box", **keys)])
    assert all(one.advice for one in findings if one.level != "ok")
    return {one.topic: one.level for one in findings}


def test_doctor_command_reports_an_unreachable_docker_engine_as_an_error():
    with closing(DockerProvider(image="a")) as provider:
        [found] = provider.diagnose([])

    assert found.level == "error" and found.advice.startswith("start the engine")


@pytest.mark.server
def test_doctor_command_reports_missing_docker_gpus_networks_and_mount_sources(
    make, engine, tmp_path
):
    assert levels(make()) == {"engine": "ok", "image": "ok"}

    found = levels(make(), gpus=1, network="absent", mounts=[f"{tmp_path}/absent:/in"])

    assert (found["gpus"], found["network"], found["mounts"]) == ("warning", "error", "warning")
    assert engine.containers() == []


@pytest.mark.server
def test_doctor_command_checks_an_image_in_the_registry_without_pulling(make, tmp_path):
    provider = make()
    # Podman cannot ask a registry.
    is_podman = "Podman" in provider.diagnose([])[0].text
    good, bad = ("warning", "warning") if is_podman else ("ok", "error")
    with serving(Registry()) as registry:
        assert levels(provider, image=registry.image)["image"] == bad

        logins = {registry.host: {"username": "me", "auth": "bWU6d29yZA=="}}
        (tmp_path / "config.json").write_text(json.dumps({"auths": logins}))

        assert levels(provider, image=registry.image)["image"] == good
        assert levels(provider, image=f"{registry.image}:absent")["image"] == bad
    assert levels(provider, image=registry.image)["image"] == "warning"

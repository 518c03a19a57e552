"""The checks that `doctor` runs against a container engine.  Nothing is pulled or started."""

import json
import os
from collections.abc import Iterator, Mapping
from http.client import HTTPException

from cluster_reconciler.executors.providers.docker.engine.api import (
    Engine,
    EngineRefused,
    EngineVersion,
    Json,
)
from cluster_reconciler.executors.providers.docker.engine.configuration import login_headers
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.providers.docker.engine.host_config import (
    PODMAN_WITH_CDI,
    mounted_host_paths,
)
from cluster_reconciler.executors.providers.docker.engine.pull import (
    CHECK_THE_NAME,
    pull_error_advice,
)
from cluster_reconciler.executors.renting import Finding

_REGISTRY_S = 20.0


def diagnose(engine: Engine, requests: Mapping[str, Json]) -> Iterator[Finding]:
    """Check that Docker or Podman is usable, and has the images, GPUs, networks and mounts that the
    run needs.  Yield the findings for the `doctor` command.

    `requests` maps each group's name to the API request that would create its containers.  Raises
    ProviderError.
    """
    version = engine.version()
    if version.system not in {"", "linux"}:
        text = f"{version} at {engine.location.url} runs {version.system} containers"
        yield Finding("engine", "error", text, "switch the engine to Linux containers")
        return
    yield Finding("engine", "ok", f"{version} answers at {engine.location.url}")
    for image in dict.fromkeys(request["Image"] for request in requests.values()):
        yield _check_image(engine, image, version.architecture)
    configs = {group: request["HostConfig"] for group, request in requests.items()}
    if groups := [group for group, config in configs.items() if config.get("DeviceRequests")]:
        yield _check_gpus(engine, ", ".join(groups), version)
    networks = {config["NetworkMode"] for config in configs.values()}
    for network in sorted(networks - {"default", "bridge", "host", "none"}):
        if engine.find(f"/networks/{network}") is None:
            advice = f"run `docker network create {network}`, or change network"
            yield Finding("network", "error", f"the engine has no network {network}", advice)
    for source in sorted(
        {path for config in configs.values() for path in mounted_host_paths(config)}
    ):
        # Make a missing mount source a warning and not an error.  The engine may run in a virtual
        # machine, where the path could exist.
        if engine.location.url.startswith("unix:") and not os.path.exists(source):
            advice = "create that path on the engine's machine, or change mounts"
            yield Finding("mounts", "warning", f"{source} does not exist here", advice)


def _check_image(engine: Engine, image: str, architecture: str) -> Finding:
    """Check for `doctor` that the image is present, or that its registry has it for the CPU
    `architecture`.  Nothing is pulled.
    """
    if engine.image(image) is not None:
        return Finding("image", "ok", f"{image} is present")
    headers, no_login = login_headers(image)
    try:
        with engine.stream(f"GET /distribution/{image}/json", _REGISTRY_S, headers) as response:
            platforms = json.load(response).get("Platforms") or ()
    except (EngineRefused, OSError, HTTPException, ValueError) as error:
        if (advice := pull_error_advice(str(error), image)) == CHECK_THE_NAME:
            advice = no_login or advice
            return Finding("image", "error", f"{image} cannot be pulled: {error}", advice)
        text = f"{image} is not present, and the engine cannot tell if it can be pulled: {error}"
        return Finding("image", "warning", text, advice)
    built_for = {platform.get("architecture") for platform in platforms} - {None, "", "unknown"}
    if built_for and architecture not in built_for:
        text = f"{image} is built for {', '.join(sorted(built_for))}, not for {architecture}"
        return Finding("image", "warning", text, "name an image for the engine's processor")
    return Finding("image", "ok", f"{image} is in its registry, and is pulled at the first start")


def _check_gpus(engine: Engine, groups: str, version: EngineVersion) -> Finding:
    """Check whether Docker or Podman can give GPUs to containers.  `groups` names the groups that
    need them, for the message.

    If the engine reports no NVIDIA support, the finding is only a warning, because Docker can have
    that support without reporting it.
    """
    if version.is_podman and version.numbers < PODMAN_WITH_CDI:
        text = f"{version} cannot give CDI devices to the containers of {groups} through its API"
        return Finding("gpus", "error", text, "use Podman 5.4 or later, or Docker")
    info = engine.call("GET /info", seconds=ANSWER_S)
    if "nvidia" in f"{[*(info.get('Runtimes') or ())]} {info.get('DiscoveredDevices')}":
        return Finding("gpus", "ok", "the engine knows NVIDIA's runtime or devices")
    advice = "install the NVIDIA Container Toolkit on the engine's machine, or remove gpus"
    if version.is_podman:
        advice = "check that `nvidia-ctk cdi list` names them on the engine's machine"
    return Finding("gpus", "warning", f"the engine lists no GPUs for {groups}", advice)

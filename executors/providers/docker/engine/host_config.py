"""Builds the device and mount settings of a container, in the form that each engine expects."""

import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker import settings
from cluster_reconciler.executors.providers.docker.engine.api import Engine, EngineRefused, Json
from cluster_reconciler.messages import ProviderMount

PODMAN_WITH_CDI = 5, 4
"""The first Podman version whose API supports CDI devices.  Earlier ones ignore them in
`DeviceRequests`, and misread them in `Devices`.
"""


def gpu_request(gpus: int | Sequence[str]) -> Json:
    """Build a `DeviceRequests` entry for a number of GPUs (-1 for all), or for their indexes or
    UUIDs.
    """
    which = {"Count": gpus} if isinstance(gpus, int) else {"DeviceIDs": list(gpus)}
    return {**which, "Capabilities": [["gpu"]]}


def device_fields(gpus: str, texts: Sequence[str]) -> Json:
    """Build the Docker API fields that give a container GPUs and other devices.  `texts` is the
    `devices` setting.
    """
    named, wanted = (
        [*map(settings.parse_device_mapping, texts)],
        settings.parse_gpus_setting(gpus or "0"),
    )
    asked = [gpu_request(wanted)] if wanted else []
    if names := [name for name, inside, _ in named if not inside]:
        asked.append({"Driver": "cdi", "DeviceIDs": names})
    paths = [
        {"PathOnHost": path, "PathInContainer": inside, "CgroupPermissions": rights}
        for path, inside, rights in named
        if inside
    ]
    return {key: value for key, value in (("DeviceRequests", asked), ("Devices", paths)) if value}


def with_gpus(request: Json, gpus: int | Sequence[str]) -> Json:
    """Return a copy of the container request that also asks for these GPUs."""
    config = request["HostConfig"]
    asked = [*config.get("DeviceRequests", ()), gpu_request(gpus)]
    return request | {"HostConfig": config | {"DeviceRequests": asked}}


def adapt_to_engine(request: Json, engine: Engine) -> Json:
    """Adapt a request to create a container to Docker or Podman, whichever will receive it.

    Podman silently ignores GPUs requested in Docker's format, so for Podman they are converted to
    Container Device Interface (CDI) names.  Raises ProviderError, for example if Podman is too old
    for that.
    """
    config = request["HostConfig"]
    if not config.get("DeviceRequests") or not (version := engine.version()).is_podman:
        return request
    names = [name for asked in config["DeviceRequests"] for name in _cdi_names(asked)]
    if version.numbers < PODMAN_WITH_CDI:
        raise ProviderError(
            f"the container engine {version} cannot give GPUs ({', '.join(names)}) to a container "
            "through its API; use Podman 5.4 or later, or Docker",
            needs_user=True,
        )
    asked = [{"Driver": "cdi", "DeviceIDs": names}]
    return request | {"HostConfig": config | {"DeviceRequests": asked}}


def _cdi_names(asked: Json) -> list[str]:
    """Convert a Docker device request to Container Device Interface (CDI) names, such as
    "nvidia.com/gpu=0".
    """
    if asked.get("Driver") == "cdi":
        return list(asked["DeviceIDs"])
    names = asked.get("DeviceIDs") or range(asked["Count"]) or ["all"]
    return [f"nvidia.com/gpu={name}" for name in names]


def mount_fields(common: Sequence[str], of_group: Iterable[ProviderMount]) -> Json:
    """Build the `Mounts` and `Binds` fields of Docker's `HostConfig`.  Raises ProviderError.

    `common` has the provider's mounts.  `of_group` has the group's, which win for the same
    container path.  A mount with options goes into `Binds`, because `Mounts` does not accept them.
    """
    mounts = (*(ProviderMount(*settings.parse_mount(text)) for text in common), *of_group)
    plain, binds = [], []
    for mount in {mount.container_path.rstrip("/"): mount for mount in mounts}.values():
        if not mount.options:
            plain.append(
                _mount_entry(mount.host_path, mount.container_path, readonly=mount.readonly)
            )
            continue
        options = ",".join(("ro" if mount.readonly else "rw", *mount.options))
        binds.append(f"{mount.host_path}:{mount.container_path}:{options}")
        if wanted := settings.expected_if_invalid("mounts", binds[-1]):
            raise ProviderError(f"mounts: expected {wanted}, found {binds[-1]!r}")
    return {"Mounts": plain} | ({"Binds": binds} if binds else {})


def _mount_entry(source: str, target: str, *, readonly: bool) -> Json:
    """Describe one mount for Docker's API: a bind mount if `source` is a path, or else a volume."""
    kind = "bind" if "/" in source else "volume"
    return {"Type": kind, "Source": source, "Target": target, "ReadOnly": readonly}


def mounted_host_paths(config: Json) -> list[str]:
    """Return the host paths that a container with Docker's `HostConfig` settings `config`
    mounts.
    """
    named = [mount["Source"] for mount in config["Mounts"]]
    named += [text.partition(":")[0] for text in config.get("Binds", ())]
    return sorted({source for source in named if "/" in source})


def check_mount_sources_exist(request: Json, engine: Engine) -> None:
    """Check that every host path that the create `request` mounts exists.  Raises EngineRefused if
    one is missing.

    Given a missing path, Podman silently creates an empty folder, and so does Docker for `Binds`.
    Both have a stricter API that fails instead.  The check uses that API to create a throwaway
    container, which is never started.
    """
    config = request["HostConfig"]
    if not (paths := mounted_host_paths(config)):
        return
    name, image = f"cluster-reconciler-probe-{secrets.token_hex(6)}", request["Image"]
    if engine.version().is_podman:
        mounts = [
            {"type": "bind", "source": p, "destination": f"/{n}"} for n, p in enumerate(paths)
        ]
        probe = {"name": name, "image": image, "command": ["true"], "mounts": mounts}
        asked, probe = "POST /libpod/containers/create", probe | {"netns": {"nsmode": "none"}}
    elif config.get("Binds"):
        mounts = [_mount_entry(path, f"/{n}", readonly=True) for n, path in enumerate(paths)]
        probe = {"Image": image, "Cmd": ["true"], "HostConfig": {"Mounts": mounts}}
        asked = f"POST /containers/create?name={name}"
    else:
        return
    try:
        engine.call(asked, probe)
    except EngineRefused as refused:
        for path in paths:
            if str(refused).endswith((f"exist: {path}", f" {path}: no such file or directory")):
                raise EngineRefused(f"bind source path does not exist: {path}", 400) from refused
    else:
        with suppress(EngineRefused):
            engine.call(f"DELETE /containers/{name}?force=1&v=1")

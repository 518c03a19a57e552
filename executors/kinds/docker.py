"""The kind `docker`: nodes are containers of a Docker or Podman engine."""

from datetime import timedelta
from functools import partial
from typing import Annotated

from cluster_reconciler.executors.kinds import VARIABLES, common_keys
from cluster_reconciler.executors.kinds.key import (
    OPTION,
    Findings,
    Key,
    NumbersToo,
    Path,
    Texts,
    above_zero,
    as_text,
    declared,
    entries,
    texts_in,
)
from cluster_reconciler.executors.kinds.kind import (
    GroupTable,
    Kind,
    Request,
    Usage,
    Values,
    check_address,
    refuse_both,
)
from cluster_reconciler.executors.kinds.paths import full_mount
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.options import OF_DOCKER
from cluster_reconciler.executors.text import quoted


def _expected(key: str, text: str) -> str | None:
    from cluster_reconciler.executors.providers.docker.settings import expected

    return expected(key, text)


def _check(findings: Findings, key_path: Path, value: str | float | tuple[str, ...]) -> None:
    for path, text in texts_in(findings, key_path, value):
        if wanted := _expected(str(key_path[-1]), text):
            findings.fault(path, wanted, quoted(text))


def _check_mounts(findings: Findings, key_path: Path, mounts: tuple[str, ...]) -> None:
    inside: dict[str, Path] = {}
    for path, text in entries(findings, key_path, mounts):
        full = full_mount(findings.file, text)
        if wanted := _expected("mounts", full):
            findings.fault(path, wanted, quoted(text), hint='a relative path begins with "./"')
        elif inside.setdefault(full.split(":")[1].rstrip("/"), path) != path:
            findings.fault(path, "one mount for each path inside", quoted(text))


_option = partial(Key, to=OPTION, check=_check)


class GroupKeys(common_keys.DeviceKeys, total=False):
    """Declares the settings that a group can have when it runs on Docker."""

    image: Annotated[
        str | None, Key('The image, such as "python:3.12".', to="shape.image", check=_check)
    ]
    mounts: Annotated[
        Texts | None,
        Key('Folders or volumes, such as "./in:/in:ro".', to="boot.mounts", check=_check_mounts),
    ]
    gpus: Annotated[
        str | int | None,
        _option('GPUs that all nodes share: "all", a number, or "device=0,1".  Not with `gpu`.'),
    ]
    memory: Annotated[str | None, _option('The memory limit, such as "2g".')]
    cpus: Annotated[float | None, _option("The CPU limit, in cores.", bounds=(0, 100_000))]
    network: Annotated[str | None, _option('"host", "none" or the name of a network.')]
    shm_size: Annotated[str | None, _option('The size of /dev/shm, such as "2g".')]
    user: Annotated[str | None, _option('Who runs the command, such as "1000:1000".')]
    ipc: Annotated[str | None, _option('"host" shares the memory segments of the host.')]
    ports: Annotated[Texts | NumbersToo | None, _option('Published ports, such as "8080:80".')]
    devices: Annotated[Texts | None, _option('Devices of the host, such as "/dev/infiniband".')]
    ulimits: Annotated[Texts | None, _option('Limits, such as "memlock=-1".')]
    cap_add: Annotated[Texts | None, _option('Further capabilities, such as "SYS_PTRACE".')]
    cap_drop: Annotated[Texts | None, _option('Capabilities to take away, or "ALL".')]
    group_add: Annotated[
        Texts | NumbersToo | None, _option('Further groups of the user, such as "video".')
    ]
    security_opt: Annotated[Texts | None, _option('Security options, such as "label=disable".')]
    extra_hosts: Annotated[Texts | None, _option('Entries of /etc/hosts, such as "db:10.0.0.5".')]


class _Settings:
    host: Annotated[
        str | None,
        Key(
            "The engine's URL: ssh://, unix:// or tcp://.  Default: DOCKER_HOST, or the current "
            "context.",
            check=_check,
            locates=True,
        ),
    ]
    address: Annotated[
        str | None,
        Key(
            "Where other nodes reach these containers.  Default: the container's IP address, or "
            "else the engine's host.",
            check=check_address,
        ),
    ]
    lost_after: Annotated[
        timedelta | None,
        Key(
            "How long a container may be silent before its node is lost.  Default: 2m.",
            expected=above_zero,
        ),
    ]


class _Docker(Kind):
    settings = declared(_Settings)
    group_keys = declared(GroupKeys)
    opt_in = OF_DOCKER
    extras = {"docker": "docker"}
    sets_any_variable = True
    variables = VARIABLES["docker"]
    unread = "a docker provider does not read this; remove it"
    example_image = "python:3.12"

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.docker import DockerProvider

        return DockerProvider(owner=request.owner, **request.common(), **request.settings)

    def check(self, findings: Findings, usage: Usage) -> None:
        super().check(findings, usage)
        for path, group in usage.groups.items():
            _check_fixed_ports(findings, path, group.short, group.at_once)
        others = usage.most_at_once(lambda group: "ports" not in group.short)
        _check_fixed_ports(findings, usage.key_path, usage.settings, others)

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        given = {**settings, **group.shape.options, **group.short}
        if given.get("gpu") and as_text(given.get("gpus", "")) not in {"", "0"}:
            cause = "gpu gives each node devices of its own, and gpus gives all nodes the same"
            refuse_both(findings, key_path, group, ("gpu", "gpus"), cause)

    def shares_ports(self, settings: Values, group: GroupTable) -> bool:
        network = group.short.get("network") or group.shape.options.get("network")
        return (network or settings.get("network")) == "host" and group.at_once > 1


def _check_fixed_ports(findings: Findings, key_path: Path, table: Values, nodes: int) -> None:
    from cluster_reconciler.executors.providers.docker.settings import port

    for number, text in enumerate(table.get("ports", ())):
        if nodes <= 1 or _expected("ports", text):
            continue
        if outer := int(port(text)[1] or 0):
            cause = f"{nodes} nodes cannot all have port {outer} of the host"
            advice = "name only the port inside, or set ports in a group of one node"
            findings.caution((*key_path, "ports", number), f"{cause}; {advice}")


KIND = _Docker()

"""The kind `docker`: nodes are containers of a Docker or Podman engine."""

import os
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
    declared_keys,
    items_with_paths,
    texts_with_paths,
    to_option_text,
    validate_nonzero_duration,
)
from cluster_reconciler.executors.kinds.kind import (
    GroupTable,
    Kind,
    ProviderRequest,
    ProviderUsage,
    Values,
    check_address,
    report_conflicting_keys,
)
from cluster_reconciler.executors.kinds.paths import with_absolute_mount_source
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.options import OF_DOCKER
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages.provider_lists import Supply
lazy from cluster_reconciler.executors.providers.docker import DockerProvider
lazy from cluster_reconciler.executors.providers.docker.settings import (
    expected_if_invalid,
    parse_port_mapping,
)


def _validate_option_format(key: str, text: str) -> str | None:
    """Return None if the value of a Docker setting is valid, or else the expected format."""
    return expected_if_invalid(key, text)


def _check_docker_setting(
    findings: Findings, key_path: Path, value: str | float | tuple[str, ...]
) -> None:
    """Report a configuration error for each malformed value of the Docker key at `key_path`."""
    for path, text in texts_with_paths(findings, key_path, value):
        if wanted := _validate_option_format(str(key_path[-1]), text):
            findings.add_fault(path, wanted, quoted(text))


def _check_mounts(findings: Findings, key_path: Path, mounts: tuple[str, ...]) -> None:
    """Report mounts that are malformed, or that repeat a path inside the container."""
    inside: dict[str, Path] = {}
    for path, text in items_with_paths(findings, key_path, mounts):
        full = with_absolute_mount_source(findings.file, text)
        if wanted := _validate_option_format("mounts", full):
            findings.add_fault(path, wanted, quoted(text), hint='a relative path begins with "./"')
        elif inside.setdefault(full.split(":")[1].rstrip("/"), path) != path:
            findings.add_fault(path, "one mount for each path inside", quoted(text))


_option = partial(Key, to=OPTION, check=_check_docker_setting)


class DockerGroupKeys(common_keys.DeviceKeys, total=False):
    """Declares the settings that a group can have when it runs on Docker."""

    image: Annotated[
        str | None,
        Key('The image, such as "python:3.12".', to="shape.image", check=_check_docker_setting),
    ]
    mounts: Annotated[
        Texts | None,
        Key(
            'Folders or volumes to mount, such as "./in:/in:ro".',
            to="boot.mounts",
            check=_check_mounts,
        ),
    ]
    gpus: Annotated[
        str | int | None,
        _option('GPUs that all nodes share: "all", a number, or "device=0,1".  Not with `gpu`.'),
    ]
    memory: Annotated[str | None, _option('The memory limit, such as "2g".')]
    cpus: Annotated[float | None, _option("The CPU limit, in cores.", bounds=(0, 100_000))]
    network: Annotated[
        str | None, _option('The network to join: "host", "none" or the name of a network.')
    ]
    shm_size: Annotated[str | None, _option('The size of /dev/shm, such as "2g".')]
    user: Annotated[str | None, _option('The user that runs the command, such as "1000:1000".')]
    ipc: Annotated[
        str | None,
        _option('The IPC mode.  "host" gives the container access to the host\'s shared memory.'),
    ]
    ports: Annotated[Texts | NumbersToo | None, _option('Published ports, such as "8080:80".')]
    devices: Annotated[
        Texts | None, _option('Host devices to add to the container, such as "/dev/infiniband".')
    ]
    ulimits: Annotated[Texts | None, _option('Resource limits, such as "memlock=-1".')]
    cap_add: Annotated[Texts | None, _option('Linux capabilities to add, such as "SYS_PTRACE".')]
    cap_drop: Annotated[Texts | None, _option('Linux capabilities to drop, or "ALL".')]
    group_add: Annotated[
        Texts | NumbersToo | None,
        _option('Additional Unix groups for the container\'s user, such as "video".'),
    ]
    security_opt: Annotated[Texts | None, _option('Security options, such as "label=disable".')]
    extra_hosts: Annotated[Texts | None, _option('Entries of /etc/hosts, such as "db:10.0.0.5".')]


class _DockerSettings:
    host: Annotated[
        str | None,
        Key(
            "The engine's URL: ssh://, unix:// or tcp://.  Default: DOCKER_HOST, or the current "
            "context.",
            check=_check_docker_setting,
            locates=True,
        ),
    ]
    address: Annotated[
        str | None,
        Key(
            "The address at which other nodes reach these containers.  Default: the container's "
            "IP address, or else the engine's host.",
            check=check_address,
        ),
    ]
    lost_after: Annotated[
        timedelta | None,
        Key(
            "How long a container may be unreachable before its node counts as lost.  Default: 2m.",
            expected=validate_nonzero_duration,
        ),
    ]


class _DockerKind(Kind):
    """Declares the settings of `docker` providers, validates them, and creates such providers."""

    settings = declared_keys(_DockerSettings)
    group_keys = declared_keys(DockerGroupKeys)
    opt_in = OF_DOCKER
    extras = frozendict(docker="docker")
    supply = Supply.GPUS
    is_free = True
    is_one_computer = True
    has_engine = True
    sets_any_variable = True
    variables = VARIABLES["docker"]
    unread = "a docker provider does not read this key; remove it"
    example_image = "python:3.12"

    def make(self, request: ProviderRequest) -> Provider:
        return DockerProvider(owner=request.owner, **request.common_arguments(), **request.settings)

    def check(self, findings: Findings, usage: ProviderUsage) -> None:
        """Run the common checks, and warn if several containers would need the same host port."""
        super().check(findings, usage)
        for path, group in usage.groups.items():
            _warn_of_host_port_clashes(findings, path, group.short, group.at_once)
        others = usage.max_concurrent_nodes(lambda group: "ports" not in group.short)
        _warn_of_host_port_clashes(findings, usage.key_path, usage.settings, others)

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        """Report a configuration error if the group has both `gpu` and `gpus`."""
        given = {**settings, **group.shape.options, **group.short}
        if given.get("gpu") and to_option_text(given.get("gpus", "")) not in {"", "0"}:
            cause = "gpu gives each node devices of its own, and gpus gives all nodes the same"
            report_conflicting_keys(findings, key_path, group, ("gpu", "gpus"), cause)

    def shares_ports(self, settings: Values, group: GroupTable) -> bool:
        """Return whether several of the group's containers use the host's network at once."""
        network = group.short.get("network") or group.shape.options.get("network")
        return (network or settings.get("network")) == "host" and group.at_once > 1

    def runs_here(self, settings: Values) -> bool:
        """Return whether the engine is reached through a local socket."""
        engine: str = settings.get("host") or os.environ.get("DOCKER_HOST", "")
        return not engine or engine.startswith("unix:")


def _warn_of_host_port_clashes(
    findings: Findings, key_path: Path, table: Values, nodes: int
) -> None:
    """Warn about each fixed host port in the `ports` of `table`, if several nodes would use it."""
    for number, text in enumerate(table.get("ports", ())):
        if nodes <= 1 or _validate_option_format("ports", text):
            continue
        if outer := int(parse_port_mapping(text)[1] or 0):
            cause = f"{nodes} nodes cannot all have port {outer} of the host"
            advice = "name only the port inside, or set ports in a group of one node"
            findings.add_caution((*key_path, "ports", number), f"{cause}; {advice}")


KIND = _DockerKind()

"""Parses the settings of a Docker provider.  It imports little, because `validate` uses it.

Each parsing function raises a ValueError that describes the expected value.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import asdict

from cluster_reconciler.executors.providers.common.options import OF_DOCKER, ProviderOptions
from cluster_reconciler.executors.providers.common.resources import (
    parse_cpus,
    parse_memory,
    parse_size,
)
from cluster_reconciler.messages.uncoded import strip_expected_prefix


class DockerOptions(ProviderOptions, frozen=True):
    """The Docker settings that a user can choose for a group of nodes, in `shape.options`."""

    opt_in = OF_DOCKER

    gpus: str = ""
    memory: str = ""
    cpus: str = ""
    network: str = ""
    shm_size: str = ""
    user: str = ""
    ipc: str = ""
    ports: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    ulimits: tuple[str, ...] = ()
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    group_add: tuple[str, ...] = ()
    security_opt: tuple[str, ...] = ()
    extra_hosts: tuple[str, ...] = ()
    copy: str = ""
    join_after: str | None = None


OPTIONS = ("gpus", "memory", "cpus", "network", "shm_size", "user", "ipc")
"""The names of the single-valued container options that can have a default for the whole provider.
`LISTS` names the list-valued ones.
"""
LISTS = tuple(name for name, default in asdict(DockerOptions()).items() if default == ())

_NAME = r"[a-zA-Z0-9][\w.-]*"
_MOUNT_OPTIONS = "ro|rw|z|Z|U|nocopy|r?(?:shared|slave|private)|cached|delegated|consistent"
_ULIMITS = (
    "core|cpu|data|fsize|locks|memlock|msgqueue|nice|nofile|nproc|rss|rtprio|rttime|sigpending"
    "|stack"
)


def _match_or_raise(pattern: str, wanted: str, text: str) -> re.Match[str]:
    """Match all of `text` against `pattern`, or raise ValueError with `wanted`, a description of
    the valid values.
    """
    if (match := re.fullmatch(pattern, text, re.ASCII)) is None:
        raise ValueError(wanted)
    return match


def parse_gpus_setting(text: str) -> int | list[str]:
    """Parse the `gpus` setting into a count (-1 for all) or a list of device ids."""
    wanted = '"all", a number such as "2", or devices such as "device=0,1"'
    count, devices = _match_or_raise(
        r"all|(\d{1,4})|device=([\w:-]+(?:,[\w:-]+)*)", wanted, text
    ).groups()
    return devices.split(",") if devices else int(count or -1)


def parse_mount(text: str) -> tuple[str, str, bool, tuple[str, ...]]:
    """Parse a mount into its host path or volume, container path, read-only flag and other
    options."""
    wanted = '"/host/path:/inside" or "volume:/inside", with options such as ":ro" or ":ro,z"'
    options = rf"(?:{_MOUNT_OPTIONS})(?:,(?:{_MOUNT_OPTIONS}))*"
    match = _match_or_raise(rf"(/[^:\0]*|{_NAME}):(/[^:\0]+)(?::({options}))?", wanted, text)
    words = set(match[3].split(",") if match[3] else ())
    if {"ro", "rw"} <= words or {"z", "Z"} <= words:
        raise ValueError(wanted)
    return match[1], match[2], "ro" in words, tuple(sorted(words - {"ro", "rw"}))


def parse_port_mapping(text: str) -> tuple[str, str, str]:
    """Parse a port mapping into its host address, host port and container port (such as "80/tcp").

    The first two may be empty.
    """
    wanted = 'a port such as "80", "8080:80", "127.0.0.1:8080:80" or "53:53/udp"'
    pattern = r"(?:(?:([\d.]+|\[[\w:]+\]):)?(\d{0,5}):)?(\d{1,5})(?:/(tcp|udp|sctp))?"
    address, outer, inner, protocol = _match_or_raise(pattern, wanted, text).groups("")
    with suppress(ValueError):
        address = address and str(ipaddress.ip_address(address.strip("[]")))
        if 0 < int(inner) < 65536 and int(outer or 0) < 65536:
            return address, outer, f"{int(inner)}/{protocol or 'tcp'}"
    raise ValueError(wanted)


def parse_device_mapping(text: str) -> tuple[str, str, str]:
    """Parse a device mapping into its host path, container path and permissions.

    For a CDI name such as "amd.com/gpu=0", return the name and two empty strings.
    """
    if re.fullmatch(r"[\w.-]+/[\w.-]+=[\w.:-]+", text, re.ASCII):
        return text, "", ""
    wanted = 'a device such as "/dev/fuse", "/dev/sdb:/dev/data:r" or "amd.com/gpu=0"'
    match = _match_or_raise(r"(/[!-9;-~]+)(?::(/[!-9;-~]+))?(?::([rwm]{1,3}))?", wanted, text)
    return match[1], match[2] or match[1], match[3] or "rwm"


def parse_ulimit(text: str) -> tuple[str, int, int]:
    """Parse a ulimit into its name, soft limit and hard limit, where -1 means unlimited."""
    wanted = 'a limit such as "memlock=-1" or "nofile=1024:4096", with the lower one first'
    match = _match_or_raise(rf"({_ULIMITS})=(-1|\d{{1,18}})(?::(-1|\d{{1,18}}))?", wanted, text)
    soft = int(match[2])
    hard = int(match[3] or match[2])
    if hard != -1 and not 0 <= soft <= hard:
        raise ValueError(wanted)
    return match[1], soft, hard


_capability = partial(_match_or_raise, r"[A-Za-z_]+", 'a capability such as "SYS_PTRACE"')

_READERS: dict[str, Callable[[str], object]] = {
    "gpus": parse_gpus_setting,
    "memory": parse_memory,
    "cpus": parse_cpus,
    "shm_size": parse_size,
    "mounts": parse_mount,
    "ports": parse_port_mapping,
    "devices": parse_device_mapping,
    "ulimits": parse_ulimit,
    "cap_add": _capability,
    "cap_drop": _capability,
    "group_add": partial(_match_or_raise, r"[\w.-]+", 'a group such as "video" or "44"'),
    "security_opt": partial(
        _match_or_raise,
        r"seccomp[=:]unconfined|(?!seccomp)[a-z-]+([=:][!-~]+)?",
        'an option such as "label=disable", "no-new-privileges" or "seccomp=unconfined"',
    ),
    "extra_hosts": partial(
        _match_or_raise, r"[\w.-]+:[\w.:-]+", 'a name and its address: "db:10.0.0.5"'
    ),
    "ipc": partial(
        _match_or_raise,
        rf"host|private|shareable|none|container:{_NAME}",
        '"host", "private", "shareable", "none" or "container:NAME"',
    ),
    "image": partial(
        _match_or_raise,
        r"([\w.-]+(:\d+)?/)?[a-z0-9][a-z0-9._/-]*(:\w[\w.-]*)?(@\w+:[0-9a-f]{32,})?",
        'an image such as "python:3.12", with its name in small letters',
    ),
    "network": partial(_match_or_raise, _NAME, '"host", "none" or the name of a network'),
    "user": partial(_match_or_raise, r"[\w.-]+(:[\w.-]+)?", 'a user such as "app" or "1000:1000"'),
    "address": partial(
        _match_or_raise, r"[\w.-]+|[\w]*:[\w]*:[\w:.]*", "a host name or an IP address"
    ),
    "host": partial(
        _match_or_raise,
        r"unix://.+|(tcp://|https?://|ssh://(\w[\w.-]*@)?)(\w[\w.-]*|\[[\w:]+\])(:\d{1,5})?(/.*)?",
        '"unix:///path/docker.sock", "ssh://user@host" or "tcp://host:2376"',
    ),
}


def expected_if_invalid(key: str, text: str) -> str | None:
    """Validate `text` as a value of the Docker setting `key`.  Return None if it is valid, and
    otherwise a description of the valid values.

    For a list, pass one entry.  An empty text means that the key is not set, and unknown keys may
    have any value.
    """
    try:
        if key in _READERS and (text or key in {"mounts", *LISTS}):
            _READERS[key](text)
    except ValueError as error:
        return strip_expected_prefix(str(error))
    return None


def validate_settings(texts: Mapping[str, object], lists: Mapping[str, Sequence[object]]) -> None:
    """Validate the Docker settings, and raise a ValueError that names the first invalid one."""
    for key, entries in lists.items():
        if isinstance(entries, str):
            raise ValueError(f"{key}: expected a list, found {entries!r}")
    for key, value in (*texts.items(), *((name, item) for name in lists for item in lists[name])):
        if wanted := expected_if_invalid(key, value) if isinstance(value, str) else "a string":
            raise ValueError(f"{key}: expected {wanted}, found {value!r}")

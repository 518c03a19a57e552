"""Reads the values of a Docker provider.  It imports little, because `validate` uses it.

Each reader raises ValueError with what it expected.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

OPTIONS = ("gpus", "memory", "cpus", "network", "shm_size", "user")
"""What a group may set for itself in `shape.options`, beside `ports` with blanks between them."""

_NAME = r"[a-zA-Z0-9][\w.-]*"
_LEAST_MEMORY = 6 * 1024**2
"""Docker refuses less."""


def _match(pattern: str, wanted: str, text: str) -> re.Match[str]:
    if (found := re.fullmatch(pattern, text, re.ASCII)) is None:
        raise ValueError(wanted)
    return found


def size(text: str) -> int:
    """Bytes."""
    pattern = r"(\d{1,15}(?:\.\d+)?) ?(?:([kmgt])i?)?b?"
    number, unit = _match(pattern, 'a size such as "512m" or "2g"', text.lower()).groups(" ")
    return int(float(number) * 1024 ** " kmgt".index(unit))


def memory(text: str) -> int:
    """Bytes."""
    if size(text) < _LEAST_MEMORY:
        raise ValueError('a size of at least "6m", such as "512m" or "2g"')
    return size(text)


def cpus(text: str) -> float:
    """Cores."""
    with suppress(ValueError):
        if 0.01 <= float(text) < 1e6:
            return float(text)
    raise ValueError("a number of cores of at least 0.01, such as 2 or 0.5")


def gpus(text: str) -> int | list[str]:
    """How many, with -1 for all, or which."""
    wanted = '"all", a number such as "2", or devices such as "device=0,1"'
    count, devices = _match(r"all|(\d{1,4})|device=([\w:-]+(?:,[\w:-]+)*)", wanted, text).groups()
    return devices.split(",") if devices else int(count or -1)


def mount(text: str) -> tuple[str, str, bool]:
    """The host's path or a volume, the path inside, and whether it is read-only."""
    wanted = '"/host/path:/inside" or "volume:/inside", with ":ro" behind it for read-only'
    found = _match(rf"(/[^:\0]*|{_NAME}):(/[^:\0]+)(?::(ro|rw))?", wanted, text)
    return found[1], found[2], found[3] == "ro"


def port(text: str) -> tuple[str, str, str]:
    """The host's address and port, each of which may be empty, and the inner port as "80/tcp"."""
    wanted = 'a port such as "80", "8080:80", "127.0.0.1:8080:80" or "53:53/udp"'
    pattern = r"(?:(?:([\d.]+|\[[\w:]+\]):)?(\d{0,5}):)?(\d{1,5})(?:/(tcp|udp|sctp))?"
    address, outer, inner, protocol = _match(pattern, wanted, text).groups("")
    with suppress(ValueError):
        address = address and str(ipaddress.ip_address(address.strip("[]")))
        if 0 < int(inner) < 65536 and int(outer or 0) < 65536:
            return address, outer, f"{int(inner)}/{protocol or 'tcp'}"
    raise ValueError(wanted)


_READERS: dict[str, Callable[[str], object]] = {
    "gpus": gpus,
    "memory": memory,
    "cpus": cpus,
    "shm_size": size,
    "mounts": mount,
    "ports": port,
    "image": partial(
        _match,
        r"([\w.-]+(:\d+)?/)?[a-z0-9][a-z0-9._/-]*(:\w[\w.-]*)?(@\w+:[0-9a-f]{32,})?",
        'an image such as "python:3.12", with its name in small letters',
    ),
    "network": partial(_match, _NAME, '"host", "none" or the name of a network'),
    "user": partial(_match, r"[\w.-]+(:[\w.-]+)?", 'a user such as "app" or "1000:1000"'),
    "address": partial(_match, r"[\w.-]+|[\w]*:[\w]*:[\w:.]*", "a host name or an IP address"),
    "host": partial(
        _match,
        r"unix://.+|(tcp://|https?://|ssh://(\w[\w.-]*@)?)(\w[\w.-]*|\[[\w:]+\])(:\d{1,5})?(/.*)?",
        '"unix:///path/docker.sock", "ssh://user@host" or "tcp://host:2376"',
    ),
}


def expected(key: str, text: str) -> str | None:
    """What was expected, if the value is wrong.  Of `mounts` and `ports`, give one entry.

    An empty text means that the key is not set.  Other keys than ours may have any value.
    """
    try:
        if key in _READERS and (text or key in {"mounts", "ports"}):
            _READERS[key](text)
    except ValueError as error:
        return str(error)
    return None


def check(texts: Mapping[str, object], lists: Mapping[str, Sequence[object]]) -> None:
    """Raises ValueError with the key of the first wrong value."""
    for key, entries in lists.items():
        if isinstance(entries, str):
            raise ValueError(f"{key}: expected a list, found {entries!r}")
    for key, value in (*texts.items(), *((name, one) for name in lists for one in lists[name])):
        if wanted := expected(key, value) if isinstance(value, str) else "a string":
            raise ValueError(f"{key}: expected {wanted}, found {value!r}")

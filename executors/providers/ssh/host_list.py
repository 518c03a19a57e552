"""Parses lists of SSH hosts, written as ranges, tables or host files, and selects hosts from them.

Functions raise `HostsError`, which carries the details needed to report a fault in a shape file.
"""

import codecs
import itertools
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase

import msgspec
from msgspec.structs import replace

from cluster_reconciler.executors.fleet import SshHost
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.executors.providers.remote.transport.host_names import host_text, parse_host
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages.addresses import is_host
from cluster_reconciler.messages.shape import NODES_MAX

HOSTS_MAX = 10_000
FILE_BYTES_MAX = 4 * 1024 * 1024
TEXT_MAX = 4096
COUNT_LIKE = 256
"""In a host file, `host:N` is rejected as ambiguous for N up to this value, except 22.  N could be
a port, or a number of slots as in MPICH's host files.
"""

HostEntry = str | SshHost | Mapping[str, object]

_BRACKETS = re.compile(r"\[([\d,:\- ]+)\]", re.ASCII)
_SPAN = re.compile(r" *(\d{1,9})(?:[-:](\d{1,9}))? *", re.ASCII)
_PIECE = re.compile(r"(?:\[[^\]]*\]|[^,])+")
_LABEL = re.compile(r"\w[\w.+=-]*")
_A_RANGE = 'a range such as "gpu[01-16]" or "gpu[1-4,7]"'
_A_LINE = "HOST, and then any of slots=N, address=HOST and labels=A,B"


class HostsError(PicklableError, ValueError):
    """Raised for an invalid host list, with what was expected, what was found, and a hint."""

    def __init__(self, expected: str, found: str = "", hint: str | None = None) -> None:
        text = f"expected {expected}, found {found}"
        super().__init__(f"{text}; {hint}" if hint else text)
        self.expected, self.found, self.hint = expected, found, hint


def names_in(text: str) -> list[str]:
    """Expand a host list in Slurm's notation, such as `gpu[01-04,07],login`, into names."""
    with suppress(ValueError):
        parse_host(text)  # An IPv6 address has brackets too.
        return [text]
    if len(text) > TEXT_MAX:
        raise HostsError(f"at most {TEXT_MAX} characters", str(len(text)), "use several entries")
    names: list[str] = []
    for piece in _PIECE.findall(text) or [text]:
        parts = _BRACKETS.split(piece.strip() if "," in text else piece)
        spans = [_spans(part, text) for part in parts[1::2]]
        count = math.prod(sum(len(numbers) for numbers, _ in bracket) for bracket in spans)
        check_count(len(names) + count)
        numbers = (
            [str(n).zfill(width) for span, width in bracket for n in span] for bracket in spans
        )
        for chosen in itertools.product(*numbers):
            parts[1::2] = chosen
            names.append("".join(parts))
    return names


def _spans(inside: str, text: str) -> list[tuple[range, int]]:
    """Parse bracket contents such as `01-04,07` into ranges, each with its zero-padded width."""
    spans = []
    for match in map(_SPAN.fullmatch, inside.split(",")):
        if match is None:
            raise HostsError(_A_RANGE, quoted(text))
        if not (numbers := range(int(match[1]), int(match[2] or match[1]) + 1)):
            raise HostsError(_A_RANGE, quoted(text), "the smaller number comes first")
        spans.append((numbers, len(match[1])))
    return spans


def check_count(count: int) -> None:
    """Raise HostsError if `count` exceeds the limit on hosts."""
    if count > HOSTS_MAX:
        raise HostsError(f"at most {HOSTS_MAX} hosts", "more")


def hosts_in(entry: str | SshHost) -> list[SshHost]:
    """Validate an entry of `hosts`, and expand it into one `SshHost` for each name."""
    table = SshHost(entry) if isinstance(entry, str) else entry
    names = names_in(table.host)
    for name in names:
        try:
            parse_host(name)
        except ValueError as error:
            is_range = re.search(r"\w[\[{]", name)
            raise HostsError(_A_RANGE if is_range else str(error), quoted(table.host)) from None
    if table.slots is not None and not 1 <= table.slots <= NODES_MAX:
        raise HostsError(f"slots from 1 to {NODES_MAX}", str(table.slots))
    wrong = [label for label in table.labels if not _LABEL.fullmatch(label)]
    if wrong:
        raise HostsError('a label of one word, such as "a100"', quoted(wrong[0]))
    if not table.address:
        return [replace(table, host=name) for name in names]
    addresses = names_in(table.address)
    if not all(map(is_host, addresses)):
        expected = "an address: a name or an IP address, without a port"
        raise HostsError(expected, quoted(table.address))
    if len(addresses) != len(names):
        hint = 'give each host an entry, or write a range such as "10.0.0.[1-16]"'
        raise HostsError(f"an address for each of {len(names)} hosts", str(len(addresses)), hint)
    return [replace(table, host=n, address=a) for n, a in zip(names, addresses, strict=True)]


def name_of(host: SshHost) -> str:
    """Return the normalised name, `[user@]host[:port]`, by which this host is identified and shown
    to the user.
    """
    return host_text(parse_host(host.host))


def login_of(host: SshHost) -> tuple[str, int | None, str | None]:
    """Return the lower-case host name, port and user, for comparing two spellings of a host."""
    address = parse_host(host.host)
    return address.host.lower(), address.port, address.user


def hosts_by_name(entries: object, file: str | os.PathLike[str] | None) -> dict[str, SshHost]:
    """Expand the `hosts` and `hosts_file` arguments of `SshProvider` into hosts by name.

    Raises ValueError, which names the invalid argument.
    """
    if isinstance(entries, str | Mapping) or not isinstance(entries, Iterable):
        entries = []
        file = None
    hosts: dict[str, SshHost] = {}
    argument = "hosts_file"
    try:
        of_the_file = read_host_file(os.path.expanduser(file)) if file else []
        argument = "hosts"
        for entry in (*entries, *of_the_file):
            for host in hosts_in(_checked(entry)):
                if hosts.setdefault(name_of(host), host) != host:
                    raise HostsError("each host only once", f"{quoted(host.host)} again")
            check_count(len(hosts))
        if not hosts:
            raise HostsError('a list such as ["gpu1", "gpu2"]', "no list of hosts")
    except HostsError as error:
        raise ValueError(f"{argument}: {error}") from None
    return hosts


def _checked(entry: object) -> str | SshHost:
    try:
        plain = msgspec.to_builtins(dict(entry) if isinstance(entry, Mapping) else entry)
        return entry if isinstance(entry, str) else msgspec.convert(plain, SshHost)
    except (msgspec.ValidationError, TypeError) as error:
        expected = "a text, or a table with host, slots, address and labels"
        raise HostsError(expected, repr(entry), str(error)) from None


# -- host files -----------------------------------------------------------------------------------


def read_host_file(path: str) -> list[SshHost]:
    """Parse an MPI-style host file.  A host that is repeated gets one slot per line, as in the
    files that PBS writes.
    """
    hosts: dict[object, SshHost] = {}
    lines = [line.partition("#")[0].strip() for line in _text_of(path).splitlines()]
    is_alone = sum(map(bool, lines)) == 1
    for number, line in enumerate(lines, 1):
        try:
            for host in _hosts_on(line, is_alone=is_alone):
                key = login_of(host)
                hosts[key] = _added(hosts[key], host) if key in hosts else host
            check_count(len(hosts))
        except HostsError as error:
            found = f"{error.found} on line {number} of {os.path.basename(path)}"
            raise HostsError(error.expected, found, error.hint) from None
    if not hosts:
        raise HostsError("a file with at least one host", f"none in {quoted(path)}")
    return [*hosts.values()]


def _text_of(path: str) -> str:
    if not os.path.isfile(path):  # A pipe would block, and could not be read again.
        raise HostsError("a file that exists", quoted(path))
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise HostsError("a file that can be read", quoted(path), error.strerror) from None
    if len(data) > FILE_BYTES_MAX:
        raise HostsError(f"a file of at most {FILE_BYTES_MAX >> 20} MiB", quoted(path))
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    # A comment may have any encoding.  In a name, the replacement character is refused.
    return data.decode("utf-16" if is_wide else "utf-8-sig", "replace")


def _hosts_on(line: str, *, is_alone: bool) -> list[SshHost]:
    words = re.sub(r"\s*([=,])\s*", r"\1", " ".join(line.split())).split()
    if not words:
        return []
    columns = _PIECE.findall(words[0])
    # The cells of a table would all pass for hosts.  One line may be a node list of Slurm.
    if columns[1:] and (not is_alone or any(map(str.isdecimal, columns))):
        hint = "CSV is not read; give each host or range a line of its own"
        raise HostsError(_A_LINE, quoted(words[0]), hint)
    host = SshHost(words[0])
    for word in words[1:]:
        key, _, value = word.partition("=")
        match key.lower().replace("-", "_"):
            case "slots" if re.fullmatch("[0-9]{1,9}", value) and host.slots is None:
                host = replace(host, slots=int(value))
            case "address" if value and not host.address:
                host = replace(host, address=value)
            case "labels" if value:
                host = replace(host, labels=(*host.labels, *value.split(",")))
            case "max_slots" if value:  # It limits only MPI's oversubscription.
                pass
            case _:
                raise HostsError(_A_LINE, quoted(word))
    hosts = hosts_in(host)
    port = parse_host(hosts[0].host).port
    if port and port != 22 and port <= COUNT_LIKE and not host.host.startswith("ssh://"):
        name = host.host.rpartition(":")[0]
        hint = f"write `{name} slots={port}`, or for a port `ssh://{host.host}`"
        raise HostsError("a number that is clearly slots or a port", quoted(host.host), hint)
    return hosts


def _added(first: SshHost, again: SshHost) -> SshHost:
    if again.slots is not None:
        raise HostsError("the slots of each host only once", f"{quoted(again.host)} again")
    if again.address not in {"", first.address} or again.labels not in {(), first.labels}:
        raise HostsError("a host's keys on its first line", f"others for {quoted(again.host)}")
    return replace(first, slots=(first.slots or 1) + 1)


def line_of(host: SshHost) -> str:
    """Format a host as a line of a host file."""
    keys = {"slots": host.slots, "address": host.address, "labels": ",".join(host.labels)}
    return " ".join([host.host, *(f"{key}={value}" for key, value in keys.items() if value)])


# -- choosing -------------------------------------------------------------------------------------


def chosen_by(words: Iterable[str], hosts: Mapping[str, SshHost]) -> set[str]:
    """Return the names of the hosts that match any of the words.

    A word is a name, a range, a label, or a pattern with `*` and `?`.  A name may leave out the
    user and the port.
    """
    wanted = {name.lower() for word in words for name in names_in(word)}
    patterns = [word.replace("[", "[[]") for word in wanted if {"*", "?"} & {*word}]
    return {
        name
        for name, host in hosts.items()
        for called in _called(name, host)
        if called in wanted or any(fnmatchcase(called, pattern) for pattern in patterns)
    }


def _called(name: str, host: SshHost) -> Iterator[str]:
    address = parse_host(name)
    without_user = host_text(replace(address, user=None))
    return (text.lower() for text in (name, host.host, without_user, address.host, *host.labels))


def choices(hosts: Mapping[str, SshHost]) -> Sequence[str]:
    """Return every label and name by which the user can select hosts, to suggest after a typo."""
    return [*dict.fromkeys(label for host in hosts.values() for label in host.labels), *hosts]

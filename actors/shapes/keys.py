"""The keys of a shape file with their types, defaults and bounds, and the check of each value."""

import json
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Annotated, Any, get_args, get_origin

import msgspec
from msgspec import Meta, Struct, field

from cluster_reconciler import messages
from cluster_reconciler.actors.shapes import kinds
from cluster_reconciler.actors.shapes.document import Document
from cluster_reconciler.actors.shapes.faults import Path, described, nearest, quoted
from cluster_reconciler.actors.shapes.kinds import ProviderEntry
from cluster_reconciler.executors.durations import parse_duration
from cluster_reconciler.messages.boot import PORT_MAX, TIMES, expected_time

BOUNDS = {
    "count": (0, messages.NODES_MAX),
    **dict.fromkeys(("in_flight", "failures", "slots", "max_unavailable"), (1, 1_000_000)),
    "cpus": (0, 100_000),
    "port": (1, PORT_MAX),
    **dict.fromkeys(("jitter", "min_reliability", "repair_share"), (0, 1)),
}
"""The least and the greatest value of these keys."""

VERIFY_TIME = timedelta(minutes=30)
"""The default of files: enough to download a model."""

CONTAINMENTS = ("namespace", "subreaper")

SHORT_KEYS = {
    "command": "start_swactor_command",
    "args": "args",
    "env": "env",
    "verify": "verify_commands",
    "ready": "ready",
    "stop_time": "stop_time",
    "verify_time": "verify_time",
}
"""Short forms: keys of a group, and the keys of its `boot` that they set."""

WORDS_ELSEWHERE = {
    **dict.fromkeys(("cmd", "run", "start", "entrypoint", "test", "exec"), "command"),
    **dict.fromkeys(("replicas", "instances", "nodes", "size"), "count"),
    **dict.fromkeys(("environment", "variables"), "env"),
    **dict.fromkeys(("name", "id"), "group_id"),
    "volumes": "mounts",
    "mem_limit": "memory",
    "network_mode": "network",
    **dict.fromkeys(("healthcheck", "health_check", "readinessProbe", "readiness_probe"), "ready"),
    **dict.fromkeys(("stop_grace_period", "terminationGracePeriodSeconds"), "stop_time"),
    **dict.fromkeys(("stopwaitsecs", "kill_timeout", "TimeoutStopSec"), "stop_time"),
    **dict.fromkeys(("interval", "periodSeconds"), "every"),
    **dict.fromkeys(("retries", "failureThreshold"), "failures"),
    "start_period": "timeout",
    "timeoutSeconds": "check_time",
}
"""Words of other tools, and the keys that mean the same."""

OWN_KEY = re.compile(r"^(x-|\$schema$)")
"""Keys at the top that are ignored: for YAML anchors, and the schema that editors look for."""


class Group(messages.RunNodeGroupSpec, frozen=True):
    """`[groups.NAME]`, or an entry of `[[groups]]`."""

    count: Annotated[int, Meta(description="The number of nodes.")] = 1
    provider: messages.ProviderKind = messages.ProviderKind("process")
    command: Annotated[str, Meta(description="The shell command line that each node runs.")] = ""
    args: Annotated[tuple[str, ...], Meta(description="Words to append to the command.")] = ()
    env: Annotated[
        dict[str, str],
        Meta(description='Variables of the command.  "env:NAME" and "file:PATH" name a secret.'),
    ] = field(default_factory=dict)
    verify: Annotated[tuple[str, ...], Meta(description="Commands that must succeed first.")] = ()
    ready: messages.ReadyCheck | None = None
    stop_time: timedelta | None = None
    verify_time: timedelta | None = None
    image: str | None = None
    mounts: tuple[str, ...] | None = None
    gpus: str | None = None
    memory: str | None = None
    cpus: float | None = None
    network: str | None = None
    ports: tuple[str, ...] | None = None
    shm_size: str | None = None
    user: str | None = None
    copy: str | None = None

    def short_forms(self) -> dict[str, Any]:
        """The short keys that are set, with their values.  A time of 0 is set."""
        values = {name: getattr(self, name) for name in SHORT_KEYS}
        return {name: value for name, value in values.items() if value or value == timedelta(0)}


class SwarmSettings(Struct, frozen=True):
    """`[swarm]`: the listener to be made."""

    listen: str = "127.0.0.1:0"
    heartbeat: timedelta = timedelta(seconds=1)
    grace: timedelta = timedelta(seconds=5)
    """A node without a heartbeat for this long is lost."""
    advertise: str | None = None
    """The host that nodes connect to, if it differs from the one in `listen`."""


class ShapeFile(Struct, frozen=True):
    """The whole file."""

    groups: dict[str, Group] | tuple[Group, ...]
    name: str = ""
    run_id: messages.RunId | None = None
    """None: it is computed from the name, or 1 if there is no name."""
    generation: int = messages.NEXT_GENERATION
    retry: messages.RetryPolicy = messages.RetryPolicy()
    limits: dict[messages.ProviderKind, messages.ProviderLimits] = {}
    swarm: SwarmSettings = SwarmSettings()
    providers: dict[messages.ProviderKind, ProviderEntry] = {}
    unattended: timedelta | None = None
    """None: an hour in the background, and 0 in the foreground."""


MISPLACED = {
    **dict.fromkeys(kinds.KEYS["ssh"] + kinds.KEYS["docker"], "move it to [providers.NAME]"),
    "containment": "move it to [providers.process]",
    **dict.fromkeys(messages.DesiredNodeShape.__struct_fields__, "move it to [groups.NAME.shape]"),
    **dict.fromkeys(messages.BootSpec.__struct_fields__, "move it to [groups.NAME.boot]"),
    **dict.fromkeys(Group.__struct_fields__, "move it to [groups.NAME]"),
    **dict.fromkeys(ShapeFile.__struct_fields__, "move it to the top of the file"),
}
"""What to do about a known key that is in the wrong table."""

READY_HINT = 'such as ready = { port = 8000 }, { command = "..." } or { output = "listening" }'

_HTTP_KEYS = frozenset({"http", "https", "httpGet", "http_get", "url", "path"})
_CURL_HINT = 'use ready.command, such as "curl -sf http://localhost:8000/"'
_PORT_HINT = (
    "for a computed port or a URL use ready.command, such as "
    '"curl -sf http://localhost:$((8000 + CLUSTER_RECONCILER_INDEX))/"'
)

_KINDS: dict[type, tuple[set[type], str]] = {
    bool: ({bool}, "true or false"),
    int: ({int}, "an integer"),
    float: ({int, float}, "a number"),
    str: ({str}, "a string"),
    tuple: ({list}, "a list"),
}
"""What a file has for values of these types, and how it is called.  For other types: a table."""

_REPAIRS: dict[str, Callable[[Any], object]] = {
    "write it as one text": " ".join,
    "put it in quotes": str,
    "write a key and a value for each": lambda value: dict(str.split(v, "=", 1) for v in value),
    "put it in brackets: [...]": lambda value: [value],
    "a unit is missing": lambda value: f"{float(str(value))}s",
    "write it without quotes": json.loads,
    "write true": {"yes": True, "on": True}.get,
    "write false": {"no": False, "off": False}.get,
}
"""What to do about a wrong value, and what it becomes then."""

_ONLY_IN_READY = {*messages.ReadyCheck.__struct_fields__} - {"command"}

_NAMED: dict[type, str] = {Group: "group_id"}
"""A key that is the name of its table if it is not given."""

HOME = re.compile(r"^(?:~|\$HOME|\$\{HOME\})(?:/|$)")

_fields = cache(msgspec.structs.fields)


def full_path(file: str, path: str) -> str:
    """Expand ~ and $HOME.  Relative paths start at the folder of the shape file."""
    folder = os.path.dirname(os.path.abspath(file))
    return os.path.join(folder, os.path.expanduser(HOME.sub("~/", path)))


class Checked:
    """The valid parts of a document.  Values with faults are left out, or become defaults."""

    def __init__(self, document: Document) -> None:
        """Add all faults to the document."""
        self._document = document
        self.groups: dict[Path, Group] = {}
        self.texts: dict[str, dict[Path, str]] = defaultdict(dict)
        """By key, or "" for the entries of lists, and of tables such as `env`."""
        self.file: ShapeFile = self._value(ShapeFile, document.tree, (), "file") or ShapeFile(())
        used = {each.provider: ProviderEntry(each.provider) for each in self.groups.values()}
        self.providers = used | self.file.providers
        """Also those that have no table."""

    def _value(self, wanted: Any, value: object, path: Path, key: str = "") -> Any:  # noqa: ANN401
        """Convert a value to its type.  Returns None if it is null or has a fault."""
        inner, kind = get_args(wanted), get_origin(wanted)
        if value is None and (type(None) in inner or key == "run_id"):
            return None
        if inner and kind not in {dict, tuple}:  # It may be null, or the groups may be a list.
            return self._value(inner[type(value) is list and key == "groups"], value, path, key)
        kind = kind or getattr(wanted, "__supertype__", wanted)
        try:
            plain = _plain(kind, value, key)
        except ValueError as error:
            hint = _repair(kind, value, key) or (None if key else MISPLACED.get(str(path[-1])))
            hint = READY_HINT if key == "ready" else hint
            if key == "port" and isinstance(value, str):
                hint = hint or _PORT_HINT
            # 3.10 is read as 3.1, which would be another version.
            found = "a number" if kind is str and type(value) is float else described(value)
            self._document.fault(path, str(error), found, hint=hint)
            return None
        if kind is tuple:  # An empty text in place of a fault keeps the indexes.
            return tuple(self._value(inner[0], v, (*path, n)) or "" for n, v in enumerate(plain))
        if kind is dict:
            values = {name: self._value(inner[1], v, (*path, name)) for name, v in plain.items()}
            return {name: found for name, found in values.items() if found is not None}
        if kind is ProviderEntry:
            return self._provider(plain, path)
        if key in {"state_dir", "ssh_config"} and plain:
            plain = full_path(self._document.file, plain)
        if kind is str:
            self.texts[key][path] = plain
        return self._table(kind, plain, path) if issubclass(kind, Struct) else plain

    def _provider(self, table: dict[str, Any], path: Path) -> ProviderEntry:
        """Check the keys of its kind.  The other keys of a plug-in are its arguments."""
        written = path[-1] if table.get("kind") is None else table["kind"]
        kind = self._value(str, written, (*path, "kind"), "kind")
        known, types = kinds.keys_of(kind), {f.name: f.type for f in _fields(ProviderEntry)}
        values, arguments = {}, {}
        for name, value in table.items():
            place = (*path, name)
            if name in known:
                key = "folder on a host" if name == "state_dir" and kind != "process" else name
                values[name] = self._value(types[name], value, place, key)
            elif name == "kind":
                continue
            elif kind not in kinds.KEYS:
                arguments[name] = value
                self._note_texts(value, place)
            elif hint := kinds.for_kind(name):
                near = next((key for key in known if key.rstrip("s") == name.rstrip("s")), None)
                wanted = f"a key of kind {kind}"
                self._document.fault(place, wanted, quoted(name), nearest=near, hint=hint)
            else:
                self._unknown(place, name, [key for key in ("kind", *known) if key not in table])
        return ProviderEntry(kind, **values, arguments=arguments)

    def _note_texts(self, value: object, path: Path) -> None:
        if isinstance(value, str):
            self.texts["argument"][path] = value
        elif isinstance(value, dict | list):
            for part, item in value.items() if isinstance(value, dict) else enumerate(value):
                self._note_texts(item, (*path, part))

    def _table(self, wanted: type[Struct], table: dict[str, Any], path: Path) -> Struct:
        fields = {field.name: field for field in _fields(wanted)}
        listed = wanted is Group and isinstance(path[-1], int)
        if wanted in _NAMED and not listed:
            table = {_NAMED[wanted]: path[-1], **table}
        values: dict[str, Any] = {}
        groups = {}
        for name, value in table.items():
            place = (*path, name)
            if name in fields:
                values[name] = self._value(fields[name].type, value, place, name)
            elif wanted is ShapeFile and OWN_KEY.match(name):
                continue
            elif (
                listed
                and isinstance(value, dict)
                and ({*value} & {"command", "count", "boot"} or not any(_meaning(name, fields)))
            ):
                # TOML reads a [groups.NAME] below a [[groups]] as a part of that group.
                groups[place] = value
            elif advice := _advice(wanted, name, table):
                self._document.fault(place, "a known key", quoted(name), hint=advice)
            elif key := self._unknown(place, name, [key for key in fields if key not in table]):
                # A misspelt table may have other faults.
                is_table = isinstance(value, dict | list)
                values[key] = self._value(fields[key].type, value, place, key) if is_table else None
        needed = [key for key in fields if fields[key].required or (listed and key == "group_id")]
        for key in needed:
            if key not in values:
                hint = "or leave out the list, in YAML the dash" if groups else None
                self._document.fault((*path, key), "this key", "nothing", hint=hint)
        found = {key: value for key, value in values.items() if value is not None}
        made = wanted(**dict.fromkeys(needed, "") | found)
        if isinstance(made, Group):
            self.groups[path] = made
        for place, value in groups.items():
            self._value(Group, value, place)
        return made

    def _unknown(self, path: Path, key: str, missing: list[str]) -> str | None:
        """Report an unknown key, and return the key of this table that was probably meant."""
        near, hint = _meaning(key, missing)
        expected = "a known key" if near or hint else f"one of the keys {', '.join(missing)}"
        self._document.fault(path, expected, quoted(key), nearest=near, hint=hint)
        return near


def _advice(wanted: type[Struct], key: str, given: Collection[str]) -> str | None:
    """Return what to do about an unknown key for which another name would not help."""
    fields = wanted.__struct_fields__
    if "ready" in fields and key in _ONLY_IN_READY:
        return "if it says when a node is ready, move it to [groups.NAME.ready]"
    if wanted is Group and key == "depends_on":
        return 'to wait for a node, ask for its address: env = { DB = "address:db-0" }'
    if wanted is messages.ReadyCheck and key in _HTTP_KEYS:
        return _CURL_HINT
    word = WORDS_ELSEWHERE.get(key, key)
    if word in fields and word in given and word != _NAMED.get(wanted):
        return f"here it is called {word}, which this table has already; keep only that"
    return None


def _meaning(key: str, missing: Collection[str]) -> tuple[str | None, str | None]:
    """Return which missing key an unknown key probably means, or where it belongs."""
    word = WORDS_ELSEWHERE.get(key, key)
    near = next((name for name in (word, SHORT_KEYS.get(word)) if name in missing), None)
    hint = None if near else MISPLACED.get(key)
    return near or (None if hint else nearest(key, missing)), hint


def _plain(kind: type, value: Any, key: str) -> Any:  # noqa: ANN401
    """Convert a value, but not what is inside.  Raises ValueError with what was expected."""
    if kind is timedelta:
        duration = parse_duration(value)
        if not duration and key in {"heartbeat", "least_delay", "lost_after"}:
            raise ValueError("a duration greater than 0")
        if key in TIMES and (allowed := expected_time(key, duration)):
            raise ValueError(allowed)
        return duration
    if key == "gpus" and type(value) in {int, float}:
        return described(value).removesuffix(".0")
    accepted, expected = _KINDS.get(kind, ({dict}, "a table"))
    least, greatest = BOUNDS.get(key, (0, 2**63 - 1))  # For all wire formats.
    if kind in {int, float}:
        expected += f" from {least} to {greatest if key in BOUNDS else '2^63 - 1'}"
    if type(value) not in accepted or (kind in {int, float} and not least <= value <= greatest):
        raise ValueError(expected)
    return float(value) if kind is float else value


def _repair(kind: type, value: object, key: str) -> str | None:
    """Return what to do about a wrong value: the first repair that makes it valid."""
    for repair, repaired in _REPAIRS.items() if value is not None else ():
        with suppress(ValueError, TypeError, RecursionError):
            _plain(kind, repaired(value), key)
            return repair
    return None

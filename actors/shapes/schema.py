"""The JSON schema of shape files, which editors use to complete and check them."""

from collections import ChainMap
from typing import Any

import msgspec

from cluster_reconciler.actors.shapes import kinds
from cluster_reconciler.actors.shapes.keys import BOUNDS, CONTAINMENTS, OWN_KEY, ShapeFile

_DURATION = {"type": ["string", "number"], "examples": ["500ms", "10s", "1h30m", 2.5]}
_DESCRIPTIONS = {
    "ready": "When a node counts as running: exactly one of port, command and output.",
    "stop_time": "How long a node may take to end after TERM.  Default: 10s.",
    "unattended": "How long nodes go on without a reconciler.  Default: 1h with up -d, else 0.",
    "verify_time": "The limit of each verify command.  Default: 30m.",
    "port": "Ready when this port of localhost accepts connections.",
    "command": "Ready when this shell command line exits with 0.",
    "output": "Ready when a line of output contains this plain text.",
    "timeout": "A node that is not ready after so long is restarted.  Default: 5m.",
    "every": "How often a ready node is checked again.  Default: never.  Not with output.",
    "failures": "With every: so many failed checks in a row restart the node.  Default: 3.",
    "check_time": "The limit of one run of the command.  Default: 30s.",
    "containment": "How all processes of a node are found.  Default: namespace where allowed.",
    "kind": 'process, ssh, docker, an installed kind, or "module:Class".  Default: the name.',
    "hosts": 'Hosts as for ssh, such as "gpu1" or "me@10.0.0.7:2222".',
    "slots": "How many nodes a host takes.  Default: 1.",
    "copy": "A folder that is copied to the machine before the node starts.",
    "python": "The Python of the machines, 3.8 or later.  Default: python3.",
    "ssh_config": "The file that is read in place of ~/.ssh/config.",
    "lost_after": "The nodes of a machine that does not answer for so long are lost.",
    "address": "Where other nodes reach the nodes of this provider.",
    "image": 'The image of the machine, such as "python:3.12".',
    "gpus": '"all", a number, or devices such as "device=0,1".',
    "memory": 'The limit of memory, such as "2g".',
    "cpus": "The limit of cores, such as 0.5.",
    "ports": 'Published ports, such as "8080:80".',
    "host": "The Docker engine.  Default: DOCKER_HOST, or the current context.",
}
"""For the keys whose types have no description."""


def json_schema() -> dict[str, Any]:
    """The schema as a JSON value."""
    (top,), tables = msgspec.json.schema_components([ShapeFile])
    for table in tables.values():
        table["additionalProperties"] = False
        for key, value in table["properties"].items():
            value.pop("default", None)
            # Side by side, because for `anyOf` an editor does not name the key with the fault.
            if kinds := value.pop("anyOf", ()):
                value.update(ChainMap(*kinds), type=[kind.get("type", "object") for kind in kinds])
            value.update(zip(("minimum", "maximum"), BOUNDS.get(key, ()), strict=False))
            if value.get("format") == "duration":
                table["properties"][key] = dict(_DURATION)
            if key in _DESCRIPTIONS:
                table["properties"][key].setdefault("description", _DESCRIPTIONS[key])
    tables["ProviderEntry"]["properties"]["containment"]["enum"] = [*CONTAINMENTS, None]
    for name in "Group", "ProviderEntry":
        tables[name]["properties"]["gpus"]["type"].append("integer")
    _split_by_kind(tables)
    tables["ReadyCheck"]["type"] = ["object", "null"]  # In YAML, null undoes a merged check.
    tables["ShapeFile"]["patternProperties"] = {OWN_KEY.pattern: {}}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **top, "$defs": tables}


def _split_by_kind(tables: dict[str, Any]) -> None:
    """Give each built-in kind its own keys.  A plug-in may have any."""
    entry, by_name = tables["ProviderEntry"], {}
    every = entry["properties"]
    every["kind"]["examples"] = [*kinds.KEYS]
    common = {key: every[key] for key in ("kind", *kinds.LOGIN_KEYS)}
    entry.update(properties=common, additionalProperties=True, allOf=[])
    for kind, keys in kinds.KEYS.items():
        name, own = f"{kind.title()}Provider", {key: every[key] for key in ("kind", *keys)}
        tables[name] = {"type": "object", "properties": own, "additionalProperties": False}
        table, has_kind = {"$ref": f"#/$defs/{name}"}, {"required": ["kind"]}
        is_kind = {"properties": {"kind": {"const": kind}}, **has_kind}
        entry["allOf"].append({"if": is_kind, "then": table})
        by_name[kind] = {"if": has_kind, "then": {"$ref": "#/$defs/ProviderEntry"}, "else": table}
    tables["SshProvider"]["required"] = ["hosts"]
    tables["ShapeFile"]["properties"]["providers"]["properties"] = by_name

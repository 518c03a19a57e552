"""The verbs `init` and `schema`, which help to write a first shape file."""

import json
import os
import shlex
from collections import ChainMap
from typing import Any

import msgspec

from cluster_reconciler.actors.cli.arguments import FIRST_FILE, Options
from cluster_reconciler.actors.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.shapes import kinds
from cluster_reconciler.actors.shapes.keys import BOUNDS, CONTAINMENTS, OWN_KEY, ShapeFile
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.usage import PROGRAM

_COMMAND = 'while true; do echo "$GREETING from $CLUSTER_RECONCILER_NODE"; sleep 5; done'
_TEXT = """\
#:schema ./cluster.schema.json
# Editors complete and check this file after: cluster-reconciler schema > cluster.schema.json
# name = "training"     # clusters that run at the same time need names of their own

# Each group is a number of alike nodes: worker-0, worker-1 and so on.  A node starts in an empty
# folder, so a command begins with `cd FOLDER &&` if it needs your files.
[groups.worker]
count = 2
command = {command}
env = {{ GREETING = "hello" }}
# Beside PATH, HOME and the like, a node gets only the variables that are named here.  To pass on
# one of yours, or the content of a file, write API_KEY = "env:MY_API_KEY" or "file:key.txt".
# ready = {{ output = "hello" }}   # when a node is running; or port = 8000, or command = "..."
# stop_time = "10s"              # how long it may take to end after TERM, before it is killed
# max_unavailable = 1            # a change replaces so many nodes at a time, not all at once
"""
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


def init(options: Options, output: Output) -> int:
    """Write a first shape file.  Returns 2 if the file exists already."""
    words = options.command[options.command[:1] == ["--"] :]
    # A single word may be a whole shell command, so it must not be quoted.
    typed = words[0] if len(words) == 1 else shlex.join(words)
    command = f"cd {shlex.quote(os.getcwd())} && {typed}" if typed else _COMMAND
    written = json.dumps(command, ensure_ascii=False).replace("\x7f", "\\u007f")
    try:
        with open(FIRST_FILE, "x", encoding="utf-8") as file:
            file.write(_TEXT.format(command=written))
    except FileExistsError:
        output.say(f"{FIRST_FILE} is there already: edit it, or move it away and try again")
        return INVALID
    output.data(f"{FIRST_FILE} is written; `{PROGRAM} up --logs` runs it and shows its output")
    return DONE


def schema(_options: object, output: Output) -> int:
    """Print the JSON schema of shape files, which editors use to complete and check them."""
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
    document = {"$schema": "https://json-schema.org/draft/2020-12/schema", **top, "$defs": tables}
    output.data(json.dumps(document, indent=2))
    return DONE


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

"""Turns a shape that was made in Python into the content of a shape file."""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, cast

from msgspec.structs import replace

from cluster_reconciler.actors.service.project_provider import from_project
from cluster_reconciler.actors.shapes.checks.provider_lists import SUPPLIES
from cluster_reconciler.actors.shapes.group import as_written
from cluster_reconciler.actors.shapes.schema.group_keys import LONG_FORMS
from cluster_reconciler.executors.durations import FINISH
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.matrix_files import located
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec, ShapeError
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.provider_lists import Supply, list_conflicts

PythonShape = ClusterShape | RunNodeGroupSpec | Sequence[RunNodeGroupSpec] | Mapping[str, object]
Tables = Mapping[str, Mapping[str, object]]


def keys_of(
    shape: PythonShape, name: str | None, providers: Tables | None, provider: str | None
) -> dict[str, Any]:
    """Return the arguments of `up(...)` as the keys of a shape file, in plain dicts and lists."""
    if isinstance(shape, ClusterShape):
        keys = {key: value for key, value in _plain(shape).items() if value != {}}
        keys["groups"] = shape.groups
    elif isinstance(shape, Mapping):
        keys = dict(shape)
    elif isinstance(shape, RunNodeGroupSpec | list | tuple):
        keys = {"groups": [shape] if isinstance(shape, RunNodeGroupSpec) else shape}
    else:
        expected = "a path, a mapping, a ClusterShape or groups"
        raise TypeError(f"shape: expected {expected}, found a {type(shape).__name__}")
    if isinstance(keys.get("groups"), list | tuple):
        keys["groups"] = [_group_keys(group, provider) for group in keys["groups"]]
    if providers is not None:
        if not isinstance(providers, Mapping):
            _refuse_object(providers)
        keys["providers"] = {**keys.get("providers", {}), **providers}
    keys = _plain(keys | {"name": name or keys.get("name")})
    if not (keys["name"] and isinstance(keys["name"], str)):
        raise ValueError('a shape from Python needs a name to be found again, as in name="sweep"')
    return keys


def content_of(keys: dict[str, Any], provider: str, here: Path) -> str:
    """Return the text of the shape file, with the missing providers of the project's shape file."""
    groups = keys.get("groups")
    listed = groups if isinstance(groups, list) else _table(groups).values()
    tables = [_table(group) for group in listed]
    given = [table.get("provider", DEFAULT) for table in tables]
    lists = [entries for entries in given if isinstance(entries, list)]
    named = {name for name in given if isinstance(name, str)} - {DEFAULT}
    named.update(_name_of(entry) for entries in lists for entry in entries)
    for name in sorted({*named, provider} - {"", *_table(keys.get("providers"))}):
        for key, value in from_project(name, has_controller=False, base=here).items():
            own = keys.get(key, value)
            are_tables = isinstance(own, dict) and isinstance(value, dict)
            keys = keys | {key: value | own if are_tables else own}
    providers = _table(keys.get("providers"))
    may_finish = not any(_would_start_alone(entries, providers) for entries in lists)
    if tables and all(map(_is_job, tables)) and may_finish:  # As with `run -d`.
        keys = {"unattended": FINISH} | keys
    return json.dumps(keys, ensure_ascii=False, default=_refuse_object)


def _name_of(entry: object) -> str:
    return str(_table(entry).get("name", entry))


def _would_start_alone(entries: list[object], providers: dict[str, Any]) -> bool:
    """Return whether `unattended = "finish"` is refused with this list of providers."""
    is_one_name = len(entries) == 1 and isinstance(entries[0], str)
    kinds = (str(_table(providers.get(name)).get("kind", name)) for name in map(_name_of, entries))
    return not is_one_name and Supply.STARTING_QUEUE in map(SUPPLIES.get, kinds)


def _group_keys(group: object, provider: str | None) -> object:
    """Return the table of a group, without the fields that the loader derives."""
    if not isinstance(group, RunNodeGroupSpec):
        return group
    if group.providers:
        return _keys_with_list(group)
    if provider and group.provider == DEFAULT != provider:
        raise ValueError(
            f"provider: group {group.group_id} is made for this machine already; "
            f"write Group(..., provider={provider!r})"
        )
    return _keys_on_one_provider(group)


def _keys_with_list(group: RunNodeGroupSpec) -> dict[str, Any]:
    """Return the table of a job that lists providers.  Each entry has what differs there."""
    [group] = ClusterShape(groups=[group]).typed().groups
    # The file could not show that the group and its first entry disagree.
    for _, cause, remedy in list_conflicts(group):
        raise ShapeError(f"group {group.group_id!r}: {cause}; {remedy}")
    keys = _keys_on_one_provider(replace(group, providers=()))
    entries = []
    for entry in group.providers:
        there = _keys_on_one_provider(group.on(entry.provider))
        table = {"name": entry.provider, "parallel": entry.parallel, "wait": entry.wait}
        if entry.failover:  # Older releases refuse the key, so it is written only if it is needed.
            table["failover"] = True
        if entry.stay:
            table["stay"] = entry.stay
        table |= {key: there.get(key, {}) for key in LONG_FORMS if there.get(key) != keys.get(key)}
        entries.append(table)
    return keys | {"provider": entries}


def _keys_on_one_provider(group: RunNodeGroupSpec) -> dict[str, Any]:
    derived = {"run_id", "count"} if group.matrix else {"run_id"}
    keys = {key: value for key, value in _plain(group).items() if key not in derived}
    lifecycle = _table(_table(keys.get("boot")).get("lifecycle"))
    if table := lifecycle.pop("matrix_table", ""):
        keys["matrix"] = table
    if lifecycle.pop("row_folder", "") not in {"", os.getcwd()}:
        _refuse_folder(group)
    if files := group.boot.matrix_files:
        del lifecycle["matrix_files"]
        keys["matrix"] = _grid_with(files, group)
    return keys


def _grid_with(files: MatrixFiles, group: RunNodeGroupSpec) -> dict[str, object]:
    """Return the group's `matrix` as it was written, so that each start lists the files anew."""
    pattern = os.path.join(files.folder, files.pattern)
    if located(files.variable, pattern, os.getcwd(), files.shards) != files:
        _refuse_folder(group)
    names = dict.fromkeys(name for row in group.matrix for name in row)
    grid: dict[str, object] = {
        name: [*dict.fromkeys(row[name] for row in group.matrix)] for name in names
    }
    shards = {"shards": files.shards} if files.shards else {}
    return grid | {files.variable: {"files": pattern, **shards}}


def _refuse_folder(group: RunNodeGroupSpec) -> NoReturn:
    raise ValueError(
        f"the files of group {group.group_id} would get other paths from this folder; "
        "start the run in the folder in which the group was made"
    )


def _is_job(group: dict[str, Any]) -> bool:
    lifecycle = _table(_table(group.get("boot")).get("lifecycle"))
    default = "on-failure" if group.get("matrix") else "always"
    return bool((lifecycle | group).get("restart", default) != "always")


def _plain(table: object) -> dict[str, Any]:
    return cast("dict[str, Any]", as_written(table, (), {}))


def _table(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _refuse_object(value: object) -> NoReturn:
    raise TypeError(
        f"this {type(value).__name__} cannot be passed to a background reconciler; give values as "
        'in a shape file, such as providers={"lab": {"kind": "ssh", "hosts": ["gpu1"]}}'
    )

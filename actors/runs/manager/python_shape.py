"""Turns a shape that was made in Python into the content of a shape file."""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, cast

from msgspec.structs import replace

from cluster_reconciler.actors.runs.manager.project_provider import project_keys_for_provider
from cluster_reconciler.actors.runs.shape_files.group import to_plain_data
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import LONG_FORMS
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.sources.matrix_files import split_pattern
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec, ShapeError
from cluster_reconciler.messages.default_kind import as_default_job, is_default_job
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.provider_lists import provider_list_conflicts

PythonShape = ClusterShape | RunNodeGroupSpec | Sequence[RunNodeGroupSpec] | Mapping[str, object]
Tables = Mapping[str, Mapping[str, object]]


def to_shape_file_data(
    shape: PythonShape, name: str | None, providers: Tables | None, provider: str | None
) -> dict[str, Any]:
    """Return the arguments of `up(...)` as the keys of a shape file, in plain dicts and lists."""
    if isinstance(shape, ClusterShape):
        keys = {key: value for key, value in _to_plain_dict(shape).items() if value != {}}
        keys["groups"] = shape.groups
    elif isinstance(shape, Mapping):
        keys = dict(shape)
    elif isinstance(shape, RunNodeGroupSpec | list | tuple):
        keys = {"groups": [shape] if isinstance(shape, RunNodeGroupSpec) else shape}
    else:
        expected = "a path, a mapping, a ClusterShape or groups"
        raise TypeError(f"shape: expected {expected}, found a {type(shape).__name__}")
    if isinstance(keys.get("groups"), list | tuple):
        keys["groups"] = [_group_table(group, provider) for group in keys["groups"]]
    if providers is not None:
        if not isinstance(providers, Mapping):
            _refuse_unserializable(providers)
        keys["providers"] = {**keys.get("providers", {}), **providers}
    keys = _to_plain_dict(keys | {"name": name or keys.get("name")})
    if not (keys["name"] and isinstance(keys["name"], str)):
        raise ValueError(
            "a run without a shape file needs a name, so that commands can refer to it; "
            'pass one, such as name="sweep"'
        )
    return keys


def shape_file_text(keys: dict[str, Any], provider: str, here: Path) -> str:
    """Return the JSON text of a shape file with these `keys`.

    Providers that the groups use, but `keys` does not define, are copied from the project's shape
    file.
    """
    groups = keys.get("groups")
    listed = groups if isinstance(groups, list) else _dict_or_empty(groups).values()
    tables = [_dict_or_empty(group) for group in listed]
    given = [table.get("provider", DEFAULT) for table in tables]
    lists = [entries for entries in given if isinstance(entries, list)]
    named = {name for name in given if isinstance(name, str)} - {DEFAULT}
    named.update(_provider_name_of(entry) for entries in lists for entry in entries)
    for name in sorted({*named, provider} - {"", *_dict_or_empty(keys.get("providers"))}):
        for key, value in project_keys_for_provider(name, has_controller=False, base=here).items():
            own = keys.get(key, value)
            are_tables = isinstance(own, dict) and isinstance(value, dict)
            keys = keys | {key: value | own if are_tables else own}
    return json.dumps(keys, ensure_ascii=False, default=_refuse_unserializable)


def _provider_name_of(entry: object) -> str:
    """Return the name in an item of a group's list of providers, which is a string or a table."""
    return str(_dict_or_empty(entry).get("name", entry))


def _group_table(group: object, provider: str | None) -> object:
    """Convert a group to its table in a shape file, omitting the fields that loading computes."""
    if not isinstance(group, RunNodeGroupSpec):
        return group
    if group.providers:
        return _multi_provider_group_table(group)
    if provider and group.provider == DEFAULT != provider:
        raise ValueError(
            f"up(provider=...) cannot override the provider of group {group.group_id}; use "
            f"Group(..., provider={provider!r}) instead"
        )
    return _single_provider_group_table(group)


def _multi_provider_group_table(group: RunNodeGroupSpec) -> dict[str, Any]:
    """Convert a group with a list of providers to its table in a shape file.

    Each entry in the list gets only the settings that differ from the group's own.
    """
    [typed] = ClusterShape(groups=[group]).typed().groups
    group = as_default_job(typed) if is_default_job(group) else typed
    # Check for conflicts before converting.  If the group's settings contradict those of its first
    # provider, the converted table would no longer show that.
    for _, cause, remedy in provider_list_conflicts(group):
        raise ShapeError(f"group {group.group_id!r}: {cause}; {remedy}")
    keys = _single_provider_group_table(replace(group, providers=()))
    entries = []
    for entry in group.providers:
        there = _single_provider_group_table(group.on(entry.provider))
        table = {"name": entry.provider, "parallel": entry.parallel, "wait": entry.wait}
        # Write `failover` only if it is set, because older releases refuse that key.
        if entry.failover:
            table["failover"] = True
        if entry.stay:
            table["stay"] = entry.stay
        table |= {key: there.get(key, {}) for key in LONG_FORMS if there.get(key) != keys.get(key)}
        entries.append(table)
    return keys | {"provider": entries}


def _single_provider_group_table(group: RunNodeGroupSpec) -> dict[str, Any]:
    """Convert a group with one provider to its table in a shape file."""
    derived = {"run_id", "count"} if group.matrix else {"run_id"}
    keys = {key: value for key, value in _to_plain_dict(group).items() if key not in derived}
    lifecycle = _dict_or_empty(_dict_or_empty(keys.get("boot")).get("lifecycle"))
    if table := lifecycle.pop("matrix_table", ""):
        keys["matrix"] = table
    if lifecycle.pop("row_folder", "") not in {"", os.getcwd()}:
        _refuse_other_directory(group)
    if files := group.boot.matrix_files:
        del lifecycle["matrix_files"]
        keys["matrix"] = _matrix_with_pattern(files, group)
    return keys


def _matrix_with_pattern(files: MatrixFiles, group: RunNodeGroupSpec) -> dict[str, object]:
    """Return the group's `matrix` with its file pattern in place of the files that matched.

    Each start of the run then looks for matching files again.
    """
    pattern = os.path.join(files.folder, files.pattern)
    if split_pattern(files.variable, pattern, os.getcwd(), files.shards) != files:
        _refuse_other_directory(group)
    names = dict.fromkeys(name for row in group.matrix for name in row)
    grid: dict[str, object] = {
        name: [*dict.fromkeys(row[name] for row in group.matrix)] for name in names
    }
    shards = {"shards": files.shards} if files.shards else {}
    return grid | {files.variable: {"files": pattern, **shards}}


def _refuse_other_directory(group: RunNodeGroupSpec) -> NoReturn:
    """Raise ValueError, because the group was created in a different working directory."""
    raise ValueError(
        f"the paths of group {group.group_id} are relative to a different directory; start the run "
        "from the directory in which you created the group"
    )


def _to_plain_dict(table: object) -> dict[str, Any]:
    """Convert a settings object, such as a group, to the plain dicts and lists of a shape file."""
    return cast("dict[str, Any]", to_plain_data(table, (), {}))


def _dict_or_empty(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _refuse_unserializable(value: object) -> NoReturn:
    """Raise TypeError for a Python value that cannot be written to a shape file."""
    raise TypeError(
        f"this {type(value).__name__} cannot be passed to a background reconciler; give values as "
        'in a shape file, such as providers={"lab": {"kind": "ssh", "hosts": ["gpu1"]}}'
    )

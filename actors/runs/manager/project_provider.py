"""Takes a provider's table from the project's shape file, for `run --provider` and `up(...)`."""

import os
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.runs.control.client.selection import current_project_file
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import PROVIDER_DEFAULTS
from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document
from cluster_reconciler.executors.kinds import BUILT_IN, kind_of
from cluster_reconciler.executors.kinds.key import Key
from cluster_reconciler.executors.kinds.paths import (
    is_absolute_or_from_home,
    resolve_from_shape_file,
    with_absolute_file_reference,
    with_absolute_mount_source,
)


def project_keys_for_provider(
    name: str, *, has_controller: bool, base: Path | None = None
) -> dict[str, Any]:
    """Return the settings that a generated shape file takes from the project's shape file in order
    to use the provider `name`.

    These are the provider's table and limits, the budget and the owner.  `base` is the folder
    against which the new shape's relative paths are resolved, if any.  Raises RequestRefused.
    """
    project = current_project_file()
    if project is None:
        return {}
    document = read_document(str(project), trusted_opener(str(project)))
    if document.faults:
        raise RequestRefused("\n".join(map(str, document.faults)))
    tree = _dict_or_empty(document.tree)
    keys: dict[str, Any] = {key: tree[key] for key in ("budget", "owner") if key in tree}
    for key in ("providers", "limits"):
        if name in _dict_or_empty(tree.get(key)):
            keys[key] = {name: tree[key][name]}
    table = _dict_or_empty(keys.get("providers", {}).get(name))
    if table and base != project.parent:
        keys["providers"][name] = _with_absolute_paths(str(project), name, table, has_controller)
    return keys


def _dict_or_empty(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _with_absolute_paths(
    file: str, name: str, table: dict[str, Any], has_controller: bool
) -> dict[str, Any]:
    """Return a provider's table with absolute paths, because `run` keeps its file elsewhere."""
    kind = str(table.get("kind") or name)
    remedy = f"put the command into {file}, and use `up --provider {name}`"
    module = kind.partition(":")[0].partition(".")[0]
    if ":" in kind and PathFinder.find_spec(module, [os.path.dirname(file)]):
        raise RequestRefused(f"--provider: `run` can only use installed plug-ins; {remedy}")
    known, portable = kind_of(kind).provider_keys(), {}
    if kind in BUILT_IN:
        known = {**known, "requirements": PROVIDER_DEFAULTS["requirements"]}
    for setting, value in table.items():
        key = known.get(setting, Key())
        if has_controller and (key.is_path or key.reads or setting == "mounts"):
            raise RequestRefused(
                f"providers.{name}.{setting} refers to local files, which `run -H` cannot copy to "
                f"the controller; {remedy}"
            )
        portable[setting] = _value_with_absolute_paths(file, key, value)
    return portable


def _value_with_absolute_paths(file: str, key: Key, value: object) -> object:
    """Return the value of a provider's setting `key`, with any relative paths made absolute.

    The paths are relative to the shape file `file`.
    """
    if isinstance(value, dict):
        return {name: _value_with_absolute_paths(file, key, item) for name, item in value.items()}
    if isinstance(value, list):
        return [_value_with_absolute_paths(file, key, item) for item in value]
    if not (isinstance(value, str) and value):
        return value
    if key.name == "mounts":
        return with_absolute_mount_source(file, value)
    if (key.is_path or key.reads or key.name == "workdir") and not is_absolute_or_from_home(value):
        path = resolve_from_shape_file(file, value)
        # If no such file exists, keep the value, which may be inline content and not a path.
        return value if key.reads and not os.path.exists(path) else path
    return with_absolute_file_reference(file, value)

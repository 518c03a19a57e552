"""Takes a provider's table from the project's shape file, for `run --provider` and `up(...)`."""

import os
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.control.client.selection import current_project
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.found import admitted
from cluster_reconciler.actors.shapes.schema.group_keys import PROVIDER_DEFAULTS
from cluster_reconciler.actors.shapes.syntax.reading import read_document
from cluster_reconciler.executors.kinds import BUILT_IN, kind_of
from cluster_reconciler.executors.kinds.key import Key
from cluster_reconciler.executors.kinds.paths import (
    full_mount,
    full_path,
    full_reference,
    is_rooted,
)


def from_project(name: str, *, has_controller: bool, base: Path | None = None) -> dict[str, Any]:
    """Return the keys of the project's shape file that `run` needs for the provider `name`.

    These are its table, its limits, the budget and the owner.  `base` is the folder at which the
    new shape's relative paths begin, if it has such a folder.  Raises RequestRefused.
    """
    project = current_project()
    if project is None:
        return {}
    document = read_document(str(project), admitted(str(project)))
    if document.faults:
        raise RequestRefused("\n".join(map(str, document.faults)))
    tree = _table(document.tree)
    keys: dict[str, Any] = {key: tree[key] for key in ("budget", "owner") if key in tree}
    for key in ("providers", "limits"):
        if name in _table(tree.get(key)):
            keys[key] = {name: tree[key][name]}
    table = _table(keys.get("providers", {}).get(name))
    if table and base != project.parent:
        keys["providers"][name] = _portable(str(project), name, table, has_controller)
    return keys


def _table(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _portable(file: str, name: str, table: dict[str, Any], has_controller: bool) -> dict[str, Any]:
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
                f"-H cannot send the files of providers.{name}.{setting}; {remedy}"
            )
        portable[setting] = _absolute(file, key, value)
    return portable


def _absolute(file: str, key: Key, value: object) -> object:
    if isinstance(value, dict):
        return {name: _absolute(file, key, item) for name, item in value.items()}
    if isinstance(value, list):
        return [_absolute(file, key, item) for item in value]
    if not (isinstance(value, str) and value):
        return value
    if key.name == "mounts":
        return full_mount(file, value)
    if (key.is_path or key.reads or key.name == "workdir") and not is_rooted(value):
        path = full_path(file, value)
        return value if key.reads and not os.path.exists(path) else path  # It may be the content.
    return full_reference(file, value)

"""Finds the packages of a `uv.lock` that a node needs."""

import re
import tomllib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from cluster_reconciler.executors.own_packages.declared import normal_name, table_in

Package = dict[str, Any]
NOT_UNDERSTOOD = ValueError, LookupError, TypeError, AttributeError
"""The errors that a damaged lock, or one in an unknown format, raises."""


def folder_of(package: Package) -> str:
    """Return the path from the lock to a package's source code, or "" if it is not local."""
    source = package["source"]
    return str(source.get("editable") or source.get("directory") or source.get("virtual", ""))


def needed(project: str, lock: str, extras: Mapping[str, Sequence[str]]) -> list[Package]:
    """Return the project, the local packages in `extras`, and all that they depend on.

    `extras` is by the path from the lock.  Raises one of `NOT_UNDERSTOOD`.
    """
    parsed = _parsed(lock)
    needs = _always_needed(project, parsed)
    for package in parsed["package"]:
        if folder_of(package) in extras:
            needs.append({"name": package["name"], "extra": extras[folder_of(package)]})
    packages = []
    followed = set()
    for need in needs:  # It grows by what each package depends on.
        for number, package in enumerate(parsed["package"]):
            if not _is_meant(need, package):
                continue
            if (number, "") not in followed:
                followed.add((number, ""))
                packages.append(package)
                needs += package.get("dependencies", [])
            for extra in need.get("extra") or need.get("extras", ()):
                if (number, extra) not in followed:
                    followed.add((number, extra))
                    needs += package.get("optional-dependencies", {}).get(extra, [])
    return packages


def _is_meant(need: Package, package: Package) -> bool:
    if need["name"] != package["name"]:
        return False
    return all(need[key] == package.get(key) for key in need.keys() & {"version", "source"})


def _always_needed(project: str, lock: dict[str, Any]) -> list[Package]:
    """Return the project and its default groups.  Without a project, all members count."""
    manifest = lock.get("manifest", {})
    names = manifest.get("members", [])
    groups = manifest.get("dependency-groups", {})
    for package in lock["package"]:
        if folder_of(package) == ".":
            names = [package["name"]]
            groups = package.get("dev-dependencies", {})
    if not names:
        raise LookupError("the lock has no project")
    needs = [{"name": name} for name in names]
    chosen = table_in(project, "tool", "uv").get("default-groups", ["dev"])
    for group in groups if chosen == "all" else chosen:
        needs += groups.get(normal_name(group), [])
    return needs


@lru_cache(maxsize=2)
def _parsed(lock: str) -> dict[str, Any]:
    return tomllib.loads(re.sub(r"(?m)^ +\{ url = .*", "", lock))  # Wheels would take a second.

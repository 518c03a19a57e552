"""Finds the packages of a `uv.lock` that a node needs."""

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from cluster_reconciler.executors.own_packages.declared import normalize_package_name, toml_table
from cluster_reconciler.executors.support.file_limits import parse_toml

Package = dict[str, Any]
NOT_UNDERSTOOD = ValueError, LookupError, TypeError, AttributeError
"""The errors that a damaged lock, or one in an unknown format, raises."""


def local_source_path(package: Package) -> str:
    """Return a local package's folder relative to `uv.lock`, or "" for any other package."""
    source = package["source"]
    return str(source.get("editable") or source.get("directory") or source.get("virtual", ""))


def needed_packages(project: str, lock: str, extras: Mapping[str, Sequence[str]]) -> list[Package]:
    """Return the `uv.lock` entries of the project and of everything that it depends on.

    `project` and `lock` are the texts of `pyproject.toml` and `uv.lock`.  `extras` names further
    local packages to include, as `{path relative to uv.lock: its extras}`.  Raises one of
    `NOT_UNDERSTOOD`.
    """
    parsed = _parse_uv_lock(lock)
    needs = _root_dependencies(project, parsed)
    for package in parsed["package"]:
        if local_source_path(package) in extras:
            needs.append({"name": package["name"], "extra": extras[local_source_path(package)]})
    packages = []
    followed = set()
    # `needs` grows during the loop, by the dependencies of each package.
    for need in needs:
        for number, package in enumerate(parsed["package"]):
            if not _matches_dependency(need, package):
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


def _matches_dependency(need: Package, package: Package) -> bool:
    """Return whether `package` in a `uv.lock` has the name that the dependency `need` asks for, and
    also its version and source if `need` gives them.
    """
    if need["name"] != package["name"]:
        return False
    return all(need[key] == package.get(key) for key in need.keys() & {"version", "source"})


def _root_dependencies(project: str, lock: dict[str, Any]) -> list[Package]:
    """Return what `uv sync` installs directly: the project and its default dependency groups.

    In a workspace without a root project, all members take the project's place.
    """
    manifest = lock.get("manifest", {})
    names = manifest.get("members", [])
    groups = manifest.get("dependency-groups", {})
    for package in lock["package"]:
        if local_source_path(package) == ".":
            names = [package["name"]]
            groups = package.get("dev-dependencies", {})
    if not names:
        raise LookupError(
            "the project's dependencies cannot be determined, because uv.lock has no entry for "
            "the project itself"
        )
    needs = [{"name": name} for name in names]
    chosen = toml_table(project, "tool", "uv").get("default-groups", ["dev"])
    for group in groups if chosen == "all" else chosen:
        needs += groups.get(normalize_package_name(group), [])
    return needs


@lru_cache(maxsize=2)
def _parse_uv_lock(lock: str) -> dict[str, Any]:
    # Drop the lists of wheels first, which would take a second to parse.
    return parse_toml(re.sub(r"(?m)^ +\{ url = .*", "", lock))

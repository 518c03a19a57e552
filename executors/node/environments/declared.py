"""Works out what the packages of `install` need from the shared environment."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.software import normalise_name

_REQUIREMENT = r"\s*([\w.-]+)\s*(?:\[(.*?)\])?\s*(@\s*\S*[^\s;]|[^;]*)\s*;?(.*)"
_EXTRA = r"""\bextra\s*==\s*["']([^"']*)["']"""
_ALWAYS = 'os_name != "none"'
_NEVER = 'os_name == "none"'


class InstallEntry(NamedTuple):
    """One of the user's package folders that a group lists in its `install` setting.

    The fields are described in `protocol.ProjectPackage`.
    """

    folder: str
    extras: list[str]
    version: str = ""
    is_locked_project: bool = False


class Dependency(NamedTuple):
    """A parsed requirement of a Python package, such as "torch>=2"."""

    name: str
    extras: tuple[str, ...]
    versions: str
    """A range, or "@ URL", or ""."""
    marker: str

    def requirement_line(self) -> str:
        """Return this dependency as a line of a requirements file."""
        extras = f"[{','.join(self.extras)}]" if self.extras else ""
        marker = f" ; {self.marker}" if self.marker else ""
        return f"{self.name}{extras} {self.versions}{marker}\n"


class Package(NamedTuple):
    """The name, version and dependencies of one of the user's packages, listed in `install`."""

    entry: InstallEntry
    name: str
    version: str
    extras: frozenset[str]
    needs: tuple[Dependency, ...]


class DeclaredPackages(NamedTuple):
    """The names and dependencies of the user's packages in a group's `install` setting.

    They determine which shared Python environment the node uses.
    """

    names: frozenset[str] = frozenset()
    needs: frozenset[Dependency] = frozenset()
    versions: tuple[tuple[str, str], ...] = ()
    """Each name with its version.  This is not in the key, since each commit may change it."""


def read_package_metadata(entry: InstallEntry, metadata: Path) -> Package:
    """Read the name, version, extras and dependencies from an installed package's METADATA file."""
    header = metadata.read_text("utf-8", "replace").partition("\n\n")[0]

    def field_values(field: str) -> list[str]:
        return re.findall(rf"(?mi)^{field}: *(.*\S)", header)

    extras = frozenset(map(normalise_name, field_values("Provides-Extra")))
    needs = tuple(map(parse_dependency, field_values("Requires-Dist")))
    return Package(
        entry, normalise_name(field_values("Name")[0]), field_values("Version")[0], extras, needs
    )


def collect_dependencies(packages: list[Package], locked: list[InstallEntry]) -> DeclaredPackages:
    """Collect the third-party dependencies of the user's `packages`.  Raises BuildFailed.

    Dependencies of these packages on each other are omitted.  So are the dependencies of the
    `locked` entries, which are installed from a lock file.
    """
    by_name = {package.name: package for package in packages}
    asked: list[tuple[str, str, frozenset[str]]] = []
    for package in packages:
        _check_extras(package)
        if package.entry not in locked:
            extras = "", *map(normalise_name, package.entry.extras)
            asked += [(package.name, extra, frozenset()) for extra in extras]
    needs = set()
    # Collect the dependencies of each requested extra.  The loop appends to `asked` when one of the
    # user's packages requires an extra of another, as in `my-lib[gpu]`.
    for name, extra, conditions in asked:
        for need in _dependencies_of_extra(by_name[name], extra):
            markers = (conditions | {need.marker}) - {""}
            if need.name in by_name:
                asked.extend({(need.name, more, markers) for more in need.extras} - {*asked})
            else:
                _reject_local_dependency(name, need)
                marker = " and ".join(f"({one})" for one in sorted(markers))
                needs.add(need._replace(marker=marker))
    versions = tuple((package.name, package.version) for package in packages)
    return DeclaredPackages(frozenset(by_name), frozenset(needs), versions)


def parse_dependency(line: str) -> Dependency:
    """Read a dependency such as "torch>=2".  Raises BuildFailed."""
    parts = re.match(_REQUIREMENT, line)
    if not parts:
        raise BuildFailed(f"cannot parse the dependency {line!r}")
    extras = sorted(map(normalise_name, re.findall(r"[\w.-]+", parts[2] or "")))
    versions = parts[3]
    # Normalise the version range, since build backends differ in order, spaces and brackets.
    if not versions.startswith("@"):
        versions = ",".join(sorted(re.sub(r"[\s()]", "", versions).split(",")))
    return Dependency(normalise_name(parts[1]), tuple(extras), versions, parts[4].strip())


def _dependencies_of_extra(package: Package, extra: str) -> list[Dependency]:
    """Return the dependencies of one extra, or the base dependencies if `extra` is "".

    Markers other than `extra` are left for the installer to evaluate.
    """

    def evaluate_extra_marker(comparison: re.Match[str]) -> str:
        """Replace a requirement's `extra == "NAME"` test with one that is always true or false."""
        return _ALWAYS if normalise_name(comparison[1]) == extra else _NEVER

    needs = []
    for need in package.needs:
        owners = re.findall(_EXTRA, need.marker) or [""]
        if extra in map(normalise_name, owners):
            marker = re.sub(_EXTRA, evaluate_extra_marker, need.marker)
            needs.append(need._replace(marker=re.sub(f"(^| and ){_ALWAYS}$", "", marker)))
    return needs


def _check_extras(package: Package) -> None:
    """Raise BuildFailed if `install` asks for an extra that the user's package does not define."""
    for extra in package.entry.extras:
        if normalise_name(extra) not in package.extras:
            known = ", ".join(sorted(package.extras)) or "none"
            raise BuildFailed(
                f"{package.name} has no extra {extra!r} (it has {known}); correct `install`"
            )


def _reject_local_dependency(name: str, need: Dependency) -> None:
    """Raise BuildFailed for a dependency on a folder of the node's code, which would put one task's
    code into the shared environment.
    """
    copy = Path.cwd().as_uri()[len("file://") :]
    if re.match(rf"@\s*file:(//\w*)?({re.escape(copy)}|{re.escape(os.getcwd())})/", need.versions):
        raise BuildFailed(
            f"{name} depends on the local package {need.name}; add that package's folder to "
            "`install`"
        )

"""Works out what the packages of `install` need from the shared environment."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.software import normalised

_REQUIREMENT = r"\s*([\w.-]+)\s*(?:\[(.*?)\])?\s*(@\s*\S*[^\s;]|[^;]*)\s*;?(.*)"
_EXTRA = r"""\bextra\s*==\s*["']([^"']*)["']"""
_ALWAYS = 'os_name != "none"'
_NEVER = 'os_name == "none"'


class Entry(NamedTuple):
    """One folder of `install`.  See `protocol.OwnPackage`."""

    folder: str
    extras: list[str]
    version: str = ""
    is_locked_project: bool = False


class Need(NamedTuple):
    """One dependency of a package."""

    name: str
    extras: tuple[str, ...]
    versions: str
    """A range, or "@ URL", or ""."""
    marker: str

    def line(self) -> str:
        """Return it as a line of a requirements file."""
        extras = f"[{','.join(self.extras)}]" if self.extras else ""
        marker = f" ; {self.marker}" if self.marker else ""
        return f"{self.name}{extras} {self.versions}{marker}\n"


class Package(NamedTuple):
    """What the backend of an entry has said about it."""

    entry: Entry
    name: str
    version: str
    extras: frozenset[str]
    needs: tuple[Need, ...]


class Declared(NamedTuple):
    """All that the packages of `install` add to the key of an environment."""

    names: frozenset[str] = frozenset()
    needs: frozenset[Need] = frozenset()
    versions: tuple[tuple[str, str], ...] = ()
    """Each name with its version.  This is not in the key, since each commit may change it."""


def read_package(entry: Entry, metadata: Path) -> Package:
    """Read the file METADATA of an installed entry."""
    header = metadata.read_text("utf-8", "replace").partition("\n\n")[0]

    def values(field: str) -> list[str]:
        return re.findall(rf"(?mi)^{field}: *(.*\S)", header)

    extras = frozenset(map(normalised, values("Provides-Extra")))
    needs = tuple(map(parsed, values("Requires-Dist")))
    return Package(entry, normalised(values("Name")[0]), values("Version")[0], extras, needs)


def declared_by(packages: list[Package], locked: list[Entry]) -> Declared:
    """Return what the packages need, apart from each other and from what a lock gives them.

    Raises BuildFailed.
    """
    by_name = {package.name: package for package in packages}
    asked: list[tuple[str, str, frozenset[str]]] = []
    for package in packages:
        _check_extras(package)
        if package.entry not in locked:
            extras = "", *map(normalised, package.entry.extras)
            asked += [(package.name, extra, frozenset()) for extra in extras]
    needs = set()
    for name, extra, conditions in asked:  # It grows by the extras that they ask of each other.
        for need in _needs_of(by_name[name], extra):
            markers = (conditions | {need.marker}) - {""}
            if need.name in by_name:
                asked.extend({(need.name, more, markers) for more in need.extras} - {*asked})
            else:
                _check_not_in_the_copy(name, need)
                marker = " and ".join(f"({one})" for one in sorted(markers))
                needs.add(need._replace(marker=marker))
    versions = tuple((package.name, package.version) for package in packages)
    return Declared(frozenset(by_name), frozenset(needs), versions)


def parsed(line: str) -> Need:
    """Read a dependency such as "torch>=2".  Raises BuildFailed."""
    parts = re.match(_REQUIREMENT, line)
    if not parts:
        raise BuildFailed(f"the dependency {line!r} cannot be read; correct it")
    extras = sorted(map(normalised, re.findall(r"[\w.-]+", parts[2] or "")))
    versions = parts[3]
    if not versions.startswith("@"):  # Backends differ in order, spaces and brackets.
        versions = ",".join(sorted(re.sub(r"[\s()]", "", versions).split(",")))
    return Need(normalised(parts[1]), tuple(extras), versions, parts[4].strip())


def _needs_of(package: Package, extra: str) -> list[Need]:
    """Return the needs of one extra, or for "" of none.  Other markers are the installer's."""

    def decided(comparison: re.Match[str]) -> str:
        return _ALWAYS if normalised(comparison[1]) == extra else _NEVER

    needs = []
    for need in package.needs:
        owners = re.findall(_EXTRA, need.marker) or [""]
        if extra in map(normalised, owners):
            marker = re.sub(_EXTRA, decided, need.marker)
            needs.append(need._replace(marker=re.sub(f"(^| and ){_ALWAYS}$", "", marker)))
    return needs


def _check_extras(package: Package) -> None:
    for extra in package.entry.extras:
        if normalised(extra) not in package.extras:
            known = ", ".join(sorted(package.extras)) or "none"
            raise BuildFailed(
                f"{package.name} has no extra {extra!r} (it has {known}); correct `install`"
            )


def _check_not_in_the_copy(name: str, need: Need) -> None:
    """Keep one task's code out of the shared environment.  Raises BuildFailed."""
    copy = Path.cwd().as_uri()[len("file://") :]
    if re.match(rf"@\s*file:(//\w*)?({re.escape(copy)}|{re.escape(os.getcwd())})/", need.versions):
        raise BuildFailed(f"{name} needs {need.name} from the copy; add its folder to `install`")

"""Finds the versions that the files of `requirements` allow, and lets them win a conflict.

The current folder must hold those files.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from cluster_reconciler.executors.node.environments import advice, frontend, installer, software
from cluster_reconciler.executors.node.environments.declared import Dependency, parse_dependency
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.pythons import is_in_range
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES

_Result = TypeVar("_Result")
_RELEASE = r"\d+(?:\.\d+){0,2}"
_PLAIN_RANGE = rf"(,?([<>]=?|[=!~]=){_RELEASE}(\.\*)?)+"
_ONE_VERSION = r"(==[^*,]+)?"
"""Matches a limit that pins a version, or that allows only the installed one."""
_CONFLICT = r"No solution found|conflicting (dependencies|URLs)|Double requirement given"
_NOT_AVAILABLE = r"network was disabled|in the cache|be downloaded|there is no version of"
"""With these words uv explains that it finds no solution although nothing conflicts."""


def install_relaxing_conflicts(
    needs: frozenset[Dependency], limits: list[Dependency], install: Callable[[str], _Result]
) -> _Result:
    """Install the dependencies `needs` by calling `install`.  If a version range conflicts with
    those in the user's requirements file (`limits`), drop that range and retry.

    Only the installer can judge markers and URLs, so it finds the conflicts.  Raises BuildFailed.
    """
    limited = {limit.name for limit in limits}
    while True:
        try:
            return install("".join(sorted(need.requirement_line() for need in needs)))
        except BuildFailed as error:
            names = limited & names_in_conflict(str(error))
            named = (need for need in needs if need.versions and need.name in names)
            unmet = {need for need in named if conflicts_with_limits(need, limits)}
            if not unmet:
                raise
        for need in sorted(unmet):
            wish = need.requirement_line().strip()
            installer.log_line(
                f"the dependency {wish} conflicts with `requirements`, which takes precedence"
            )
        needs = (needs - unmet) | {need._replace(versions="") for need in unmet}


def conflicts_with_limits(need: Dependency, limits: list[Dependency]) -> bool:
    """Return whether the user's requirements file certainly forbids every version that the
    dependency `need` accepts.

    `limits` holds that file's version ranges.  For example, `numpy<2` conflicts with `numpy>=2`.
    """
    allowed = [limit.versions for limit in limits if limit.name == need.name]
    ranges = [need.versions, *allowed]
    if not all(re.fullmatch(_PLAIN_RANGE, one) for one in ranges):
        return any(re.fullmatch(_ONE_VERSION, one) for one in allowed)
    candidates = [(0, 0, 0)]
    for major, minor, patch in map(_version_tuple, re.findall(_RELEASE, ",".join(ranges))):
        candidates.append((major, minor, patch))
        candidates += (major, minor, patch + 1), (major, minor + 1, 0), (major + 1, 0, 0)
    return not any(is_in_range(version, ",".join(ranges)) for version in candidates)


def is_in_simple_range(versions: str, version: str) -> bool:
    """Return whether `version` is within the range `versions`, such as ">=2,<3".

    Only numeric versions are understood.  Any other, such as "2.0rc1", gives False.
    """
    release = version.partition("+")[0]
    if not re.fullmatch(_RELEASE, release) or not re.fullmatch(_PLAIN_RANGE, versions):
        return False
    return is_in_range(_version_tuple(release), versions)


def _version_tuple(release: str) -> tuple[int, ...]:
    return (*map(int, release.split(".")), 0, 0)[:3]


def names_in_conflict(error: str) -> set[str]:
    """Return the possible package names in an installer's error about a version conflict.

    Every word of the message counts as a possible name.  Other errors give an empty set.
    """
    is_unavailable = advice.NOT_REACHED in error or re.search(_NOT_AVAILABLE, error)
    if is_unavailable or not re.search(_CONFLICT, error):
        return set()
    return {*map(software.normalise_name, re.findall(r"\w(?:[\w.-]*\w)?", error))}


def read_version_limits(name: str, environment: str) -> list[Dependency]:
    """Return the version limits in the requirements file `name`.  A limit without `versions` allows
    only the installed version.
    """
    if name == "pyproject.toml":
        return [
            *map(
                parse_dependency,
                re.findall(r'(?m)^name = "(.+)"', installer.read_text_or_empty("uv.lock")),
            )
        ]
    limits = [*_parse_pip_version_limits(frontend.pip_requirements_text(name))]
    if name.endswith(CONDA_SUFFIXES):
        # If both conda and pip limit a package's version, use pip's limit. pip runs second, and
        # replaces the version that conda installed.
        of_pip = {limit.name for limit in limits}
        limits += (
            limit
            for limit in _read_conda_version_limits(name, environment)
            if limit.name not in of_pip
        )
    return limits


def constraints_file_text(limits: list[Dependency], present: dict[str, str]) -> str:
    """Return the version limits as the text of a pip constraints file.

    A limit without a range is pinned to the installed version, as given in `present`.
    """
    lines = []
    for limit in limits:
        if limit.versions:
            lines.append(limit.requirement_line())
        elif limit.name in present:
            lines.append(f"{limit.name}=={present[limit.name]}\n")
    return "".join(lines)


def _parse_pip_version_limits(text: str) -> Iterator[Dependency]:
    for line in re.sub(r"(?m)(^|[ \t])#.*|[ \t]--.*", "", text).splitlines():
        if re.match(r"\s*\w[\w.-]*\s*(\[.*?\])?[\s(]*[<>=!~]", line):
            yield parse_dependency(line)._replace(extras=())
        elif "/" in line:
            # The line might be a URL or the path of a wheel.  Yield only the package's name.
            # `constraints_file_text` then pins the package to its installed version.
            yield from map(
                parse_dependency, software.requested_packages({"line": line.encode()}, "line")
            )


def _read_conda_version_limits(file: str, environment: str) -> Iterator[Dependency]:
    """Yield the version limits in a conda environment file.

    Packages get the names that pip uses, such as `torch` for conda's `pytorch`.
    """
    for entry in json.loads(Path(file).read_bytes())["dependencies"]:
        wanted = re.match(r"\s*([\w.-]+)(.*)", entry.rpartition(":")[2].lower())
        if not wanted or wanted[1] == entry.lower():
            continue
        versions = wanted[2].replace(" ", "")
        if not re.fullmatch(r"(,?([<>]=?|!=)\d+(\.\d+)*)+", versions):
            # The entry names a specific release, build or channel.  Clear `versions`, so that
            # `constraints_file_text` pins the package to its installed version.
            versions = ""
        for record in Path(environment, "conda-meta").glob(f"{wanted[1]}-*.json"):
            if record.name.rsplit("-", 2)[0] == wanted[1]:
                text = installer.read_text_or_empty(str(record))
                names = {*re.findall(r'site-packages/([\w.]+)-[^/"]+-info\b', text)}
                yield from (parse_dependency(name + versions) for name in names)

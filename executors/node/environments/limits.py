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
from cluster_reconciler.executors.node.environments.declared import Need, parsed
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.pythons import fits
from cluster_reconciler.executors.node.environments.sites import CONDA_SUFFIXES

_Result = TypeVar("_Result")
_RELEASE = r"\d+(?:\.\d+){0,2}"
_PLAIN_RANGE = rf"(,?([<>]=?|[=!~]=){_RELEASE}(\.\*)?)+"
_ONE_VERSION = r"(==[^*,]+)?"
"""Matches a limit that pins a version, or that allows only the installed one."""
_CONFLICT = r"No solution found|conflicting (dependencies|URLs)|Double requirement given"
_NOT_AVAILABLE = r"network was disabled|in the cache|be downloaded|there is no version of"
"""With these words uv explains that it finds no solution although nothing conflicts."""


def settled(
    needs: frozenset[Need], limits: list[Need], install: Callable[[str], _Result]
) -> _Result:
    """Call `install` with the lines of the needs, and again without each range that conflicts.

    Only the installer can judge markers and URLs, so it finds the conflicts.  Raises BuildFailed.
    """
    limited = {limit.name for limit in limits}
    while True:
        try:
            return install("".join(sorted(need.line() for need in needs)))
        except BuildFailed as error:
            names = limited & names_in_conflict(str(error))
            named = (need for need in needs if need.versions and need.name in names)
            unmet = {need for need in named if contradicts(need, limits)}
            if not unmet:
                raise
        for need in sorted(unmet):
            wish = need.line().strip()
            installer.say(f"the dependency {wish} conflicts with `requirements`, which wins")
        needs = (needs - unmet) | {need._replace(versions="") for need in unmet}


def contradicts(need: Need, limits: list[Need]) -> bool:
    """Return whether the limits rule the need out.  In doubt they do not, so the build fails."""
    allowed = [limit.versions for limit in limits if limit.name == need.name]
    ranges = [need.versions, *allowed]
    if not all(re.fullmatch(_PLAIN_RANGE, one) for one in ranges):
        return any(re.fullmatch(_ONE_VERSION, one) for one in allowed)
    candidates = [(0, 0, 0)]
    for major, minor, patch in map(_numbers, re.findall(_RELEASE, ",".join(ranges))):
        candidates.append((major, minor, patch))
        candidates += (major, minor, patch + 1), (major, minor + 1, 0), (major + 1, 0, 0)
    return not any(fits(version, ",".join(ranges)) for version in candidates)


def plainly_allows(versions: str, version: str) -> bool:
    """Return whether a range has a version.  Anything but plain numbers gives False."""
    release = version.partition("+")[0]
    if not re.fullmatch(_RELEASE, release) or not re.fullmatch(_PLAIN_RANGE, versions):
        return False
    return fits(_numbers(release), versions)


def _numbers(release: str) -> tuple[int, ...]:
    return (*map(int, release.split(".")), 0, 0)[:3]


def names_in_conflict(error: str) -> set[str]:
    """Return the words of an installer's error as names, if it is about a conflict."""
    is_unavailable = advice.NOT_REACHED in error or re.search(_NOT_AVAILABLE, error)
    if is_unavailable or not re.search(_CONFLICT, error):
        return set()
    return {*map(software.normalised, re.findall(r"\w(?:[\w.-]*\w)?", error))}


def of_files(name: str, environment: str) -> list[Need]:
    """Return what the file `name` limits.  Without `versions`, only the installed one will do."""
    if name == "pyproject.toml":
        return [*map(parsed, re.findall(r'(?m)^name = "(.+)"', installer.text_of("uv.lock")))]
    limits = [*_of_pip(frontend.lines_for_pip(name))]
    if name.endswith(CONDA_SUFFIXES):
        of_pip = {limit.name for limit in limits}  # These have replaced conda's.
        limits += (limit for limit in _of_conda(name, environment) if limit.name not in of_pip)
    return limits


def as_constraints(limits: list[Need], present: dict[str, str]) -> str:
    """Return the limits as a file for `-c`, given the versions that are installed."""
    lines = []
    for limit in limits:
        if limit.versions:
            lines.append(limit.line())
        elif limit.name in present:
            lines.append(f"{limit.name}=={present[limit.name]}\n")
    return "".join(lines)


def _of_pip(text: str) -> Iterator[Need]:
    for line in re.sub(r"(?m)(^|[ \t])#.*|[ \t]--.*", "", text).splitlines():
        if re.match(r"\s*\w[\w.-]*\s*(\[.*?\])?[\s(]*[<>=!~]", line):
            yield parsed(line)._replace(extras=())
        elif "/" in line:  # It may be a URL or a wheel.
            yield from map(parsed, software.requested_by({"line": line.encode()}, "line"))


def _of_conda(file: str, environment: str) -> Iterator[Need]:
    """Yield the limits under pip's names, such as torch for conda's pytorch."""
    for entry in json.loads(Path(file).read_bytes())["dependencies"]:
        wanted = re.match(r"\s*([\w.-]+)(.*)", entry.rpartition(":")[2].lower())
        if not wanted or wanted[1] == entry.lower():
            continue
        versions = wanted[2].replace(" ", "")
        if not re.fullmatch(r"(,?([<>]=?|!=)\d+(\.\d+)*)+", versions):
            versions = ""  # It chooses a release, a build or a channel.
        for record in Path(environment, "conda-meta").glob(f"{wanted[1]}-*.json"):
            if record.name.rsplit("-", 2)[0] == wanted[1]:
                text = installer.text_of(str(record))
                names = {*re.findall(r'site-packages/([\w.]+)-[^/"]+-info\b', text)}
                yield from (parsed(name + versions) for name in names)

"""Compares a `uv.lock` with its `pyproject.toml`, without uv or a network.

Nodes install a lock as it is, so nothing else notices an edit that was never locked.  The lock
repeats the requirements from which it was made.  uv rewrites their markers, so both sides are
compared by what they ask for on some usual machines.  A difference does no harm if the locked
packages meet the new requirement too.
"""

import re
import tomllib
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

_Table = dict[str, Any]
_Machine = dict[str, str]
"""The values of the variables in markers."""
_PLATFORMS = (
    {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "x86_64"},
    {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "aarch64"},
    {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "arm64"},
)
_READ_OTHERWISE = r'version ((not )?in |\S+ "[\d.]+[a-z])'
"""Matches a marker with a list of versions or a pre-release, for which uv has rules of its own."""


class _Installed(NamedTuple):
    """Says on which machines a lock installs a package, or one of its extras."""

    package: _Table
    extra: str
    places: set[int]


@lru_cache(maxsize=4)
def outdated_packages(
    project_text: str,
    lock_text: str,
    *,
    no_sources: bool = False,
    member: tuple[str, str] | None = None,
) -> tuple[str, ...] | None:
    """Return the packages whose requirements have changed, and which the lock does not meet.

    Return None if one of the files is not understood, or if a difference may have another cause.
    `no_sources` is that setting of uv, if it comes from outside the project's file.
    `member` is the folder and `pyproject.toml` of a local package to compare instead.
    """
    head, *entries = lock_text.split("\n[[package]]")  # Parsing all would take a second.
    place = re.escape(member[0] if member else ".")
    own_source = rf'(?m)^source = \{{ (editable|virtual|directory) = "{place}" \}}'
    own_entry = next((entry for entry in entries if re.search(own_source, entry)), "")
    try:
        project = tomllib.loads(project_text)
        lock = tomllib.loads(f"{head}\n[package]{own_entry}")
        if member:
            project = _as_member(tomllib.loads(member[1]), project)
            lock["package"].get("metadata", {}).pop("requires-dev", None)
            lock.get("manifest", {}).pop("dependency-groups", None)
        settings = project.get("tool", {}).get("uv", {})
        if no_sources:
            settings["no-sources"] = True
        names = _all_differences(project, lock, settings)
        if names and _may_be_current(project, lock, settings):
            return None
        if names:
            lock["packages"] = _packages_in(entries)
            names &= {*_unmet(project, lock, _as_perhaps_locked(project, settings))}
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None  # uv accepts more than the standards do, and reports what it cannot read.
    return tuple(sorted(names))


def _as_member(member: _Table, root: _Table) -> _Table:
    """Return a member with the settings that it inherits, and without its unused groups."""
    tools = member.get("tool", {})
    own = tools.get("uv", {})
    settings = {**root.get("tool", {}).get("uv", {}), "dev-dependencies": [], "default-groups": []}
    settings["sources"] = settings.get("sources", {}) | own.get("sources", {})
    settings["index"] = settings.get("index", []) + own.get("index", [])
    return {"project": member["project"], "tool": {**tools, "uv": settings}}


def _all_differences(project: _Table, lock: _Table, settings: _Table) -> set[str]:
    own = lock["package"]
    if "metadata" not in own and any(key.endswith("dependencies") for key in own):
        return set()  # This form of the lock has no copies.
    machines = _machines(lock)
    names: set[str] = set()
    for lines, locked in _lists(project, lock, settings):
        names.update(_differences(lines, locked, settings, machines))
    # uv 0.4 applies no sources to these lists.
    for_manifest = settings if "revision" in lock else {**settings, "no-sources": True}
    for key, copy in ("override", "overrides"), ("constraint", "constraints"):
        lines = settings.get(f"{key}-dependencies", [])
        locked = lock.get("manifest", {}).get(copy, [])
        names.update(_differences(lines, locked, for_manifest, machines))
    return names - {own.get("name")}


def _may_be_current(project: _Table, lock: _Table, settings: _Table) -> bool:
    """Return whether some uv may have made the lock from this project, although they differ."""
    replaced = (canonicalize_name(one["name"]) for one in settings.get("dependency-metadata", []))
    if lock["package"].get("name") in replaced:
        return True
    settings = _as_perhaps_locked(project, settings)
    readings = [project]
    if "revision" not in lock:  # uv before 0.4.27 ignores the groups.
        readings.append({**project, "dependency-groups": {}})
    return not all(_all_differences(reading, lock, settings) for reading in readings)


def _as_perhaps_locked(project: _Table, settings: _Table) -> _Table:
    # A lock does not record `--no-sources`, and release 0.6.0 has installed such a one if the
    # project is dynamic.  Other projects must set it, or a new source would go unnoticed.
    if "dynamic" in project.get("project", {}):
        return {**settings, "no-sources": True}
    return settings


def _packages_in(entries: list[str]) -> dict[str, list[_Table]]:
    """Parse the lock's packages without their long lists of wheels.  A name may have several."""
    packages: dict[str, list[_Table]] = {}
    for entry in entries:
        text = re.sub(r"(?ms)^wheels = \[$.*?^\]", "", entry)
        package = tomllib.loads(f"[package]{text}")["package"]
        packages.setdefault(package["name"], []).append(package)
    return packages


def _unmet(project: _Table, lock: _Table, settings: _Table) -> Iterator[str]:
    """Yield the name of each requirement that the locked packages are not known to meet."""
    machines = _machines(lock)
    overrides = [*map(Requirement, settings.get("override-dependencies", []))]
    constraints = [*map(Requirement, settings.get("constraint-dependencies", []))]
    overridden = {canonicalize_name(override.name) for override in overrides}
    # The lock does not say what other packages would ask for without an override.
    yield from {one["name"] for one in lock.get("manifest", {}).get("overrides", [])} - overridden
    yield from _overrides_of_more_than_versions(lock, settings, machines)
    copies = [entry for _, locked in _lists(project, lock, settings) for entry in locked]
    for key in "overrides", "constraints":
        copies += lock.get("manifest", {}).get(key, [])

    for lines, roots in _selections(project, lock, settings):
        installed = _installed(roots, lock["packages"], machines)
        needed = [*map(Requirement, lines)]
        for requirement in (*needed, *overrides, *constraints):
            name = canonicalize_name(requirement.name)
            wanted = _where(str(requirement.marker or ""), machines)
            found = [part for part in installed.get(name, []) if part.places & wanted]
            if requirement in needed and not _is_whole(requirement, found, wanted, copies):
                yield name
            is_replaced = name in overridden and requirement not in (*overrides, *constraints)
            fits = all(_fits(requirement, part.package, copies, settings) for part in found)
            if not (fits or is_replaced):
                yield name


def _overrides_of_more_than_versions(
    lock: _Table, settings: _Table, machines: list[_Machine]
) -> set[str]:
    """Return the edited overrides with a marker or extras, which decide what is installed."""
    lines = settings.get("override-dependencies", [])
    locked = lock.get("manifest", {}).get("overrides", [])
    names = {entry["name"] for entry in locked if entry.keys() & {"marker", "extras"}}
    for override in map(Requirement, lines):
        if override.marker or override.extras:
            names.add(canonicalize_name(override.name))
    return names.intersection(_differences(lines, locked, settings, machines))


def _selections(
    project: _Table, lock: _Table, settings: _Table
) -> Iterator[tuple[list[str], list[_Table]]]:
    """Yield each list of requirements, with the locked dependencies that are installed for it."""
    own = lock["package"]
    table = project.get("project", {})
    groups = _by_name(project.get("dependency-groups", {}))
    locked = own.get("dev-dependencies") or lock.get("manifest", {}).get("dependency-groups", {})
    defaults = settings.get("default-groups", ["dev"])
    always = [*own.get("dependencies", [])]
    for name in groups if defaults == "all" else defaults:
        always += locked.get(canonicalize_name(name), [])
    yield table.get("dependencies", []), always
    yield settings.get("dev-dependencies", []), always + locked.get("dev", [])
    for name in groups:
        yield [*_lines_of(name, groups)], always + locked.get(name, [])
    for name, lines in _by_name(table.get("optional-dependencies", {})).items():
        yield lines, always + own.get("optional-dependencies", {}).get(name, [])


def _installed(
    roots: list[_Table], packages: dict[str, list[_Table]], machines: list[_Machine]
) -> dict[str, list[_Installed]]:
    """Follow the lock's dependencies from `roots`, and return what they install, by name."""
    installed: dict[str, list[_Installed]] = {}
    seen: dict[tuple[int, str], set[int]] = {}
    where = cache(partial(_where, machines=machines))
    edges = [(edge, where("")) for edge in roots]
    while edges:
        edge, reached = edges.pop()
        for package in packages.get(edge["name"], []):
            if any(edge[key] != package.get(key) for key in edge.keys() & {"version", "source"}):
                continue
            for extra in ("", *edge.get("extra", ()), *edge.get("extras", ())):
                known = seen.setdefault((id(package), extra), set())
                places = (reached & where(edge.get("marker", ""))) - known
                if not places:
                    continue
                known |= places
                installed.setdefault(edge["name"], []).append(_Installed(package, extra, places))
                needs = package.get("dependencies", [])
                if extra:
                    needs = package.get("optional-dependencies", {}).get(extra, [])
                edges += ((need, places) for need in needs)
    return installed


def _is_whole(
    requirement: Requirement, found: list[_Installed], wanted: set[int], copies: list[_Table]
) -> bool:
    """Return whether the package and its required extras are on all the `wanted` machines."""
    name = canonicalize_name(requirement.name)
    asked = {extra for one in copies if one["name"] == name for extra in one.get("extras", ())}
    # uv leaves out an extra that adds nothing.
    empty = asked.difference(*(part.package.get("optional-dependencies", ()) for part in found))
    return not any(
        wanted.difference(*(part.places for part in found if part.extra == extra))
        for extra in {"", *map(canonicalize_name, requirement.extras)} - empty
    )


def _fits(
    requirement: Requirement, package: _Table, copies: list[_Table], settings: _Table
) -> bool:
    """Return whether a locked package has a version and an origin that the requirement allows."""
    version = package.get("version")
    if version and not requirement.specifier.contains(version, prereleases=True):
        return False
    name = package["name"]
    locked = [entry for entry in copies if entry["name"] == name] or [{"name": name}]
    origins = {*map(_origin, locked)}
    possible = {*map(_origin, _possible_entries(requirement, settings))}
    if settings.get("no-sources") and origins <= possible:
        return True
    # With a source for each platform or extra, one that is unchanged proves nothing.
    plain = {_origin({"name": name})}
    return bool(origins & possible) and origins - plain == possible - plain


def _origin(entry: _Table) -> tuple[Any, ...]:
    return _key({**entry, "extras": (), "specifier": ""})


def _lists(
    project: _Table, lock: _Table, settings: _Table
) -> Iterator[tuple[list[str], list[_Table]]]:
    """Yield each static list of requirements in the project, with the lock's copy of it."""
    own = lock["package"]
    manifest = lock.get("manifest", {})
    metadata = own.get("metadata", {})
    groups = _by_name(project.get("dependency-groups", {}))
    locked_groups = metadata.get("requires-dev") or manifest.get("dependency-groups", {})
    has_copies = own or locked_groups  # Without [project], an old uv has merged the groups.
    for name in {*groups, *locked_groups, "dev"} if has_copies else ():
        lines = [*_lines_of(name, groups)]
        if name == "dev":
            lines += settings.get("dev-dependencies", [])
        yield lines, locked_groups.get(name, [])

    table = project.get("project", {})
    dynamic = table.get("dynamic", [])
    is_left_to_poetry = "dependencies" not in table and "poetry" in project.get("tool", {})
    if not own or "dependencies" in dynamic or is_left_to_poetry:
        return
    lines = table.get("dependencies", [])
    locked = metadata.get("requires-dist", [])
    # A build backend may replace the project's own name with the packages of its extras.
    if all(canonicalize_name(Requirement(line).name) != own["name"] for line in lines):
        plain = [line for line in lines if not _extras_in(line)]
        yield plain, [entry for entry in locked if not _extras_in(entry.get("marker", ""))]
    if "optional-dependencies" not in dynamic:
        extras = table.get("optional-dependencies", {}).values()
        yield [*lines, *(line for extra in extras for line in extra)], locked


def _by_name(table: _Table) -> _Table:
    return {canonicalize_name(name): value for name, value in table.items()}


def _lines_of(group: str, groups: _Table) -> Iterator[str]:
    for entry in groups.get(canonicalize_name(group), []):
        if isinstance(entry, str):
            yield entry
        else:
            yield from _lines_of(entry["include-group"], groups)


def _machines(lock: _Table) -> list[_Machine]:
    """Return each usual platform with each Python that the lock is for."""
    allowed = SpecifierSet(lock["requires-python"])
    versions = [f"3.{minor}.99" for minor in range(8, 17)]
    versions += (bound.version.removesuffix(".*") for bound in allowed)
    return [
        {**platform, "python_full_version": full, "python_version": ".".join(full.split(".")[:2])}
        for full in allowed.filter(versions)
        for platform in _PLATFORMS
    ]


def _differences(
    lines: list[str], locked: list[_Table], settings: _Table, machines: list[_Machine]
) -> Iterator[str]:
    """Yield the name of each requirement that the other side lacks on one of the machines."""
    found: dict[tuple[Any, ...], set[int]] = {}
    for entry in locked:
        found.setdefault(_key(entry), set()).update(_where(entry.get("marker", ""), machines))
    unexplained = {key: {*places} for key, places in found.items()}
    for requirement in map(Requirement, lines):
        wanted = _where(str(requirement.marker or ""), machines)
        missing = {*wanted}
        keys = found.keys() & map(_key, _possible_entries(requirement, settings))
        if keys and re.search(_READ_OTHERWISE, str(requirement.marker)):
            wanted, missing = {*range(len(machines))}, set()
        for key in keys:
            missing -= found[key]
            unexplained[key] -= wanted
        # A group's own `requires-python` narrows the markers of its packages.
        is_narrowed = "dependency-groups" in settings and bool(keys)
        if missing and not is_narrowed:
            yield canonicalize_name(requirement.name)
    yield from (key[0] for key, places in unexplained.items() if places)


def _extras_in(marker: str) -> list[str]:
    return re.findall(r"""extra *== *['"]([^'"]+)""", marker)


def _where(marker: str, machines: list[_Machine]) -> set[int]:
    """Return the indexes of the machines on which a marker holds, with some extra or without."""
    if re.fullmatch(r"(extra == '[^']+')?", marker):
        return {*range(len(machines))}
    parsed = Marker(marker)
    return {
        index
        for extra in ("", *_extras_in(marker))
        for index, machine in enumerate(machines)
        if parsed.evaluate({**machine, "extra": extra})
    }


def _possible_entries(requirement: Requirement, settings: _Table) -> Iterator[_Table]:
    """Yield what uv may write for a requirement, depending on which of its sources applies."""
    name = canonicalize_name(requirement.name)
    entry = {"name": name, "extras": requirement.extras, "specifier": str(requirement.specifier)}
    sources = _by_name(settings.get("sources", {})).get(name, [])
    if isinstance(sources, dict):
        sources = [sources]
    indexes = {index.get("name"): index["url"] for index in settings.get("index", [])}
    for source in sources:
        yield {**entry, **source, "index": indexes[source["index"]] if "index" in source else ""}
    is_conditional = all(source.keys() & {"marker", "extra", "group"} for source in sources)
    if is_conditional or settings.get("no-sources") or settings.get("no-sources-package"):
        url = requirement.url or ""
        yield {**entry, "git" if url.startswith("git+") else "url": url}


def _key(entry: _Table) -> tuple[Any, ...]:
    """Return the name, extras and origin of a requirement, without regard to their spelling."""
    package = entry["name"], frozenset(map(canonicalize_name, entry.get("extras", ())))
    if "git" in entry:
        url = urlsplit(entry["git"])
        path, _, revision = url.path.partition("@")
        options = {**dict(parse_qsl(url.query.replace("+", "%2B"))), **entry}
        named = (options[key] for key in ("rev", "tag", "branch") if key in options)
        repository = path.rstrip("/").removesuffix(".git").lower()
        return *package, repository, next(named, unquote(revision))
    file = unquote(urlsplit(entry.get("url") or entry.get("path", "")).path)
    if file.endswith((".whl", ".tar.gz", ".zip")):
        return *package, file.rpartition("/")[2]
    if file or entry.keys() & {"directory", "editable", "virtual", "workspace"}:
        return package
    index = urlsplit(entry.get("index", ""))
    index_path = index.path.rstrip("/") if index.hostname else ""
    return *package, SpecifierSet(entry.get("specifier", "")), index_path

"""Compares a `uv.lock` with its `pyproject.toml`, without uv or a network.

Nodes install a lock as it is, so nothing else notices an edit that was never locked.  The lock
repeats the requirements from which it was made.  uv rewrites their markers, so both sides are
compared by what they ask for on some usual machines.  A difference does no harm if the locked
packages meet the new requirement too.
"""

import re
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from cluster_reconciler.executors.support.file_limits import parse_toml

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


class _InstalledPackage(NamedTuple):
    """A package (or one extra of it) in `uv.lock`, with the platforms on which it is installed."""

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
    """Return the packages whose edited requirements in `pyproject.toml` are not met by `uv.lock`.

    Return None if one of the files is not understood, or if a difference may have another cause.
    `no_sources` is that setting of uv, if it comes from outside the project's file.
    `member` is the folder and `pyproject.toml` of a local package to compare instead.
    """
    # Split the lock and parse only the needed entries, since parsing all would take a second.
    head, *entries = lock_text.split("\n[[package]]")
    place = re.escape(member[0] if member else ".")
    own_source = rf'(?m)^source = \{{ (editable|virtual|directory) = "{place}" \}}'
    own_entry = next((entry for entry in entries if re.search(own_source, entry)), "")
    try:
        project = parse_toml(project_text)
        lock = parse_toml(f"{head}\n[package]{own_entry}")
        if member:
            project = _with_workspace_settings(parse_toml(member[1]), project)
            lock["package"].get("metadata", {}).pop("requires-dev", None)
            lock.get("manifest", {}).pop("dependency-groups", None)
        settings = project.get("tool", {}).get("uv", {})
        if no_sources:
            settings["no-sources"] = True
        names = _all_changed_requirements(project, lock, settings)
        if names and _lock_may_be_current(project, lock, settings):
            return None
        if names:
            lock["packages"] = _parse_packages(entries)
            names &= {
                *_unmet_requirements(project, lock, _assumed_lock_settings(project, settings))
            }
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        # We cannot interpret the files, but uv accepts more syntax than we do.  Leave it to uv to
        # report any real error.
        return None
    return tuple(sorted(names))


def _with_workspace_settings(member: _Table, root: _Table) -> _Table:
    """Merge the uv settings of a workspace's `root` into the `pyproject.toml` of a `member`.

    The member's dependency groups are dropped, because they are not used.
    """
    tools = member.get("tool", {})
    own = tools.get("uv", {})
    settings = {**root.get("tool", {}).get("uv", {}), "dev-dependencies": [], "default-groups": []}
    settings["sources"] = settings.get("sources", {}) | own.get("sources", {})
    settings["index"] = settings.get("index", []) + own.get("index", [])
    return {"project": member["project"], "tool": {**tools, "uv": settings}}


def _all_changed_requirements(project: _Table, lock: _Table, settings: _Table) -> set[str]:
    """Return the packages whose requirements differ between `pyproject.toml` and `uv.lock`."""
    own = lock["package"]
    if "metadata" not in own and any(key.endswith("dependencies") for key in own):
        # Report no changes if the lock file has no `metadata` table for the project.  That table
        # holds the original requirements, so without it there is nothing to compare.
        return set()
    machines = _marker_environments(lock)
    names: set[str] = set()
    for lines, locked in _declared_and_locked_lists(project, lock, settings):
        names.update(_changed_requirements(lines, locked, settings, machines))
    # uv 0.4 does not apply [tool.uv.sources] to overrides and constraints.  Allow for that if the
    # lock file is old enough to have no `revision`.
    for_manifest = settings if "revision" in lock else {**settings, "no-sources": True}
    for key, copy in ("override", "overrides"), ("constraint", "constraints"):
        lines = settings.get(f"{key}-dependencies", [])
        locked = lock.get("manifest", {}).get(copy, [])
        names.update(_changed_requirements(lines, locked, for_manifest, machines))
    return names - {own.get("name")}


def _lock_may_be_current(project: _Table, lock: _Table, settings: _Table) -> bool:
    """Return whether a mismatch between `uv.lock` and `pyproject.toml` may be harmless.

    Some versions and settings of uv produce such a mismatch even in an up-to-date lock file.
    """
    replaced = (canonicalize_name(one["name"]) for one in settings.get("dependency-metadata", []))
    if lock["package"].get("name") in replaced:
        return True
    settings = _assumed_lock_settings(project, settings)
    readings = [project]
    # Also compare without dependency groups if the lock file is old (has no `revision`).  It may
    # come from uv before 0.4.27, which ignores those groups.
    if "revision" not in lock:
        readings.append({**project, "dependency-groups": {}})
    return not all(_all_changed_requirements(reading, lock, settings) for reading in readings)


def _assumed_lock_settings(project: _Table, settings: _Table) -> _Table:
    """Guess the uv settings behind a lock file, which does not record `--no-sources`."""
    # With `dynamic` metadata, allow a lock file made with `--no-sources`, as our release 0.6.0 did.
    if "dynamic" in project.get("project", {}):
        return {**settings, "no-sources": True}
    # Be strict with other projects, so that we notice a new entry in [tool.uv.sources].
    return settings


def _parse_packages(entries: list[str]) -> dict[str, list[_Table]]:
    """Parse the lock's packages without their long lists of wheels.  A name may have several."""
    packages: dict[str, list[_Table]] = {}
    for entry in entries:
        text = re.sub(r"(?ms)^wheels = \[$.*?^\]", "", entry)
        package = parse_toml(f"[package]{text}")["package"]
        packages.setdefault(package["name"], []).append(package)
    return packages


def _unmet_requirements(project: _Table, lock: _Table, settings: _Table) -> Iterator[str]:
    """Yield the name of each project requirement that `uv.lock` may fail to satisfy."""
    machines = _marker_environments(lock)
    overrides = [*map(Requirement, settings.get("override-dependencies", []))]
    constraints = [*map(Requirement, settings.get("constraint-dependencies", []))]
    overridden = {canonicalize_name(override.name) for override in overrides}
    # Report each package that has an override in `uv.lock` but no longer in `pyproject.toml`.  The
    # lock file cannot tell whether the locked version is still allowed without the override.
    yield from {one["name"] for one in lock.get("manifest", {}).get("overrides", [])} - overridden
    yield from _edited_marker_or_extra_overrides(lock, settings, machines)
    copies = [
        entry
        for _, locked in _declared_and_locked_lists(project, lock, settings)
        for entry in locked
    ]
    for key in "overrides", "constraints":
        copies += lock.get("manifest", {}).get(key, [])

    for lines, roots in _requirements_and_locked_deps(project, lock, settings):
        installed = _installed_packages(roots, lock["packages"], machines)
        needed = [*map(Requirement, lines)]
        for requirement in (*needed, *overrides, *constraints):
            name = canonicalize_name(requirement.name)
            wanted = _matching_environments(str(requirement.marker or ""), machines)
            found = [part for part in installed.get(name, []) if part.places & wanted]
            if requirement in needed and not _is_fully_installed(
                requirement, found, wanted, copies
            ):
                yield name
            is_replaced = name in overridden and requirement not in (*overrides, *constraints)
            fits = all(
                _satisfies_requirement(requirement, part.package, copies, settings)
                for part in found
            )
            if not (fits or is_replaced):
                yield name


def _edited_marker_or_extra_overrides(
    lock: _Table, settings: _Table, machines: list[_Machine]
) -> set[str]:
    """Return the packages whose uv override has changed, and has a marker or extras.

    Unlike a plain version override, such an override affects which packages are installed.
    """
    lines = settings.get("override-dependencies", [])
    locked = lock.get("manifest", {}).get("overrides", [])
    names = {entry["name"] for entry in locked if entry.keys() & {"marker", "extras"}}
    for override in map(Requirement, lines):
        if override.marker or override.extras:
            names.add(canonicalize_name(override.name))
    return names.intersection(_changed_requirements(lines, locked, settings, machines))


def _requirements_and_locked_deps(
    project: _Table, lock: _Table, settings: _Table
) -> Iterator[tuple[list[str], list[_Table]]]:
    """Pair each requirement list in `pyproject.toml` with its direct dependencies in the lock."""
    own = lock["package"]
    table = project.get("project", {})
    groups = _with_canonical_names(project.get("dependency-groups", {}))
    locked = own.get("dev-dependencies") or lock.get("manifest", {}).get("dependency-groups", {})
    defaults = settings.get("default-groups", ["dev"])
    always = [*own.get("dependencies", [])]
    for name in groups if defaults == "all" else defaults:
        always += locked.get(canonicalize_name(name), [])
    yield table.get("dependencies", []), always
    yield settings.get("dev-dependencies", []), always + locked.get("dev", [])
    for name in groups:
        yield [*_dependency_group_lines(name, groups)], always + locked.get(name, [])
    for name, lines in _with_canonical_names(table.get("optional-dependencies", {})).items():
        yield lines, always + own.get("optional-dependencies", {}).get(name, [])


def _installed_packages(
    roots: list[_Table], packages: dict[str, list[_Table]], machines: list[_Machine]
) -> dict[str, list[_InstalledPackage]]:
    """Follow the lock's dependencies from `roots`, and return what they install, by name."""
    installed: dict[str, list[_InstalledPackage]] = {}
    seen: dict[tuple[int, str], set[int]] = {}
    where = cache(partial(_matching_environments, machines=machines))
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
                installed.setdefault(edge["name"], []).append(
                    _InstalledPackage(package, extra, places)
                )
                needs = package.get("dependencies", [])
                if extra:
                    needs = package.get("optional-dependencies", {}).get(extra, [])
                edges += ((need, places) for need in needs)
    return installed


def _is_fully_installed(
    requirement: Requirement, found: list[_InstalledPackage], wanted: set[int], copies: list[_Table]
) -> bool:
    """Return whether `uv.lock` installs the package and its extras on all `wanted` platforms."""
    name = canonicalize_name(requirement.name)
    asked = {extra for one in copies if one["name"] == name for extra in one.get("extras", ())}
    # Do not require extras that add no packages, because uv omits them from the lock.
    empty = asked.difference(*(part.package.get("optional-dependencies", ()) for part in found))
    return not any(
        wanted.difference(*(part.places for part in found if part.extra == extra))
        for extra in {"", *map(canonicalize_name, requirement.extras)} - empty
    )


def _satisfies_requirement(
    requirement: Requirement, package: _Table, copies: list[_Table], settings: _Table
) -> bool:
    """Return whether a locked package's version and source (such as Git) fit a requirement."""
    version = package.get("version")
    if version and not requirement.specifier.contains(version, prereleases=True):
        return False
    name = package["name"]
    locked = [entry for entry in copies if entry["name"] == name] or [{"name": name}]
    origins = {*map(_package_source_key, locked)}
    possible = {*map(_package_source_key, _possible_lock_entries(requirement, settings))}
    if settings.get("no-sources") and origins <= possible:
        return True
    # Require the lock file and the project to list the same custom sources, such as Git URLs.  A
    # package can have several, one for each platform or extra.
    plain = {_package_source_key({"name": name})}
    return bool(origins & possible) and origins - plain == possible - plain


def _package_source_key(entry: _Table) -> tuple[Any, ...]:
    """Return a key that compares lock entries by name and source, ignoring version and extras."""
    return _requirement_key({**entry, "extras": (), "specifier": ""})


def _declared_and_locked_lists(
    project: _Table, lock: _Table, settings: _Table
) -> Iterator[tuple[list[str], list[_Table]]]:
    """Pair each requirement list in `pyproject.toml` with the version recorded in `uv.lock`.

    Lists that are declared as `dynamic` are skipped.
    """
    own = lock["package"]
    manifest = lock.get("manifest", {})
    metadata = own.get("metadata", {})
    groups = _with_canonical_names(project.get("dependency-groups", {}))
    locked_groups = metadata.get("requires-dev") or manifest.get("dependency-groups", {})
    # Compare the dependency groups only if the lock file lists them separately.  Old versions of uv
    # merge all groups into one list if `pyproject.toml` has no [project] table.
    has_copies = own or locked_groups
    for name in {*groups, *locked_groups, "dev"} if has_copies else ():
        lines = [*_dependency_group_lines(name, groups)]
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
    # Compare the main dependencies separately from the extras.  Skip this if the project depends on
    # itself, as in `myproject[extra]`, since a build backend may expand that into other packages.
    if all(canonicalize_name(Requirement(line).name) != own["name"] for line in lines):
        plain = [line for line in lines if not _extras_in_marker(line)]
        yield plain, [entry for entry in locked if not _extras_in_marker(entry.get("marker", ""))]
    if "optional-dependencies" not in dynamic:
        extras = table.get("optional-dependencies", {}).values()
        yield [*lines, *(line for extra in extras for line in extra)], locked


def _with_canonical_names(table: _Table) -> _Table:
    """Return the table with its keys normalised like package names: `My_Pkg` becomes `my-pkg`."""
    return {canonicalize_name(name): value for name, value in table.items()}


def _dependency_group_lines(group: str, groups: _Table) -> Iterator[str]:
    """Yield the requirements of one of `[dependency-groups]`, and of the groups it includes."""
    for entry in groups.get(canonicalize_name(group), []):
        if isinstance(entry, str):
            yield entry
        else:
            yield from _dependency_group_lines(entry["include-group"], groups)


def _marker_environments(lock: _Table) -> list[_Machine]:
    """Return the test cases for dependency markers: each common platform with each Python.

    Only the Python versions that the lock file supports are included.
    """
    allowed = SpecifierSet(lock["requires-python"])
    versions = [f"3.{minor}.99" for minor in range(8, 17)]
    versions += (bound.version.removesuffix(".*") for bound in allowed)
    return [
        {**platform, "python_full_version": full, "python_version": ".".join(full.split(".")[:2])}
        for full in allowed.filter(versions)
        for platform in _PLATFORMS
    ]


def _changed_requirements(
    lines: list[str], locked: list[_Table], settings: _Table, machines: list[_Machine]
) -> Iterator[str]:
    """Yield the requirements, by name, that differ between the project (`lines`) and its lock."""
    found: dict[tuple[Any, ...], set[int]] = {}
    for entry in locked:
        found.setdefault(_requirement_key(entry), set()).update(
            _matching_environments(entry.get("marker", ""), machines)
        )
    unexplained = {key: {*places} for key, places in found.items()}
    for requirement in map(Requirement, lines):
        wanted = _matching_environments(str(requirement.marker or ""), machines)
        missing = {*wanted}
        keys = found.keys() & map(_requirement_key, _possible_lock_entries(requirement, settings))
        if keys and re.search(_READ_OTHERWISE, str(requirement.marker)):
            wanted, missing = {*range(len(machines))}, set()
        for key in keys:
            missing -= found[key]
            unexplained[key] -= wanted
        # If the project has `[tool.uv.dependency-groups]`, accept a package that is locked for only
        # some Python versions.  That table can give a group a narrower `requires-python`.
        is_narrowed = "dependency-groups" in settings and bool(keys)
        if missing and not is_narrowed:
            yield canonicalize_name(requirement.name)
    yield from (key[0] for key, places in unexplained.items() if places)


def _extras_in_marker(marker: str) -> list[str]:
    """Return the extras that a dependency marker tests for, as in `extra == "gpu"`."""
    return re.findall(r"""extra *== *['"]([^'"]+)""", marker)


def _matching_environments(marker: str, machines: list[_Machine]) -> set[int]:
    """Return the indexes of the `machines` that satisfy a marker such as `os_name == 'posix'`.

    A machine matches if the marker holds for it with any one extra, or with none.
    """
    if re.fullmatch(r"(extra == '[^']+')?", marker):
        return {*range(len(machines))}
    parsed = Marker(marker)
    return {
        index
        for extra in ("", *_extras_in_marker(marker))
        for index, machine in enumerate(machines)
        if parsed.evaluate({**machine, "extra": extra})
    }


def _possible_lock_entries(requirement: Requirement, settings: _Table) -> Iterator[_Table]:
    """Yield each entry that uv could write to `uv.lock` for this requirement, one per source."""
    name = canonicalize_name(requirement.name)
    entry = {"name": name, "extras": requirement.extras, "specifier": str(requirement.specifier)}
    sources = _with_canonical_names(settings.get("sources", {})).get(name, [])
    if isinstance(sources, dict):
        sources = [sources]
    indexes = {index.get("name"): index["url"] for index in settings.get("index", [])}
    for source in sources:
        yield {**entry, **source, "index": indexes[source["index"]] if "index" in source else ""}
    is_conditional = all(source.keys() & {"marker", "extra", "group"} for source in sources)
    if is_conditional or settings.get("no-sources") or settings.get("no-sources-package"):
        url = requirement.url or ""
        yield {**entry, "git" if url.startswith("git+") else "url": url}


def _requirement_key(entry: _Table) -> tuple[Any, ...]:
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

"""Writes down which Python and packages an environment has.

The report has no login, and no path of a host or build, so equal software gives equal bytes.  This
module only reads and writes files, and imports nothing of ours, so a keeper can use it too.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress

REPORT_FILE = "software.json"
LENT_FILE = "~of-the-machine.pth"
"""The file among an environment's packages that names the folders from which it borrows."""
LAYERED_FILE = "layered.list"
"""The file in an environment that names the packages of `install`.  They are code, not software,
so the report has neither them nor the namesakes that they hide.
"""
CHANNELS_FILE = "channels.list"
"""The file in a conda environment with the channels that the user's file gives by name."""


def write_report(folder: str, python: str | None, requested: set[str]) -> None:
    """Write the report of the environment in `folder`.  Raises OSError."""
    packages = _packages(folder, requested)
    for name in _text(f"{folder}/{LAYERED_FILE}").split():
        packages.pop(name, None)
        packages.pop(f"conda:{name}", None)
    report = {"python": python, "packages": packages, "requested": sorted(requested & {*packages})}
    draft = f"{folder}/{REPORT_FILE}.{os.urandom(4).hex()}"  # Several nodes may write at once.
    with open(draft, "w", encoding="utf-8") as file:
        json.dump(report, file, sort_keys=True)
    os.replace(draft, f"{folder}/{REPORT_FILE}")


def refresh_report(folder: str) -> None:
    """Bring the report up to date after a setup has installed packages.  Raises OSError."""
    with suppress(ValueError):  # An earlier release has built it, and has written none.
        report = json.loads(_text(f"{folder}/{REPORT_FILE}"))
        write_report(folder, report["python"], set(report["requested"]))


def normalised(name: str) -> str:
    """Return a package's name as an index spells it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def importable_versions(folder: str) -> dict[str, str]:
    """Return the version of each Python package that an environment has or borrows."""
    versions: dict[str, str] = {}
    for site in _import_path(folder):
        for entry in _entries(site):
            if named := re.fullmatch(r"(\w[\w.]*)-(\d[^-]*)(-py.*)?\.(dist|egg)-info", entry):
                versions.setdefault(normalised(named[1]), named[2])
    return versions


def _packages(folder: str, requested: set[str]) -> dict[str, str]:
    """Return the version of each package.  Of two with one name, Python imports the first."""
    packages, of_conda = _conda_packages(folder)
    packages.update(_checkouts(folder))
    # `venv` adds these and uv does not, which must not make two hosts differ.
    unused = {"pip", "setuptools"} - requested
    for site in _import_path(folder):
        for entry in _entries(site):
            if entry.endswith((".dist-info", ".egg-info", ".egg")) and entry not in of_conda:
                path = f"{site}/{entry}"
                places = "/METADATA", "/PKG-INFO", "/EGG-INFO/PKG-INFO", ""
                metadata = "".join(_text(path + place) for place in places)
                unused -= set(re.findall(r"(?m)^Requires-Dist: (?!.*\bextra\b)([\w.-]+)", metadata))
                name = re.search(r"(?m)^Name: *(\S+)", metadata)
                version = re.search(r"(?m)^Version: *(\S+)", metadata)
                if name and version:
                    # Borrowed packages may name the folder in which conda has built them.
                    is_direct = site.startswith(f"{folder}/") and _text(f"{path}/direct_url.json")
                    release = version[1] + (" from a path or URL" if is_direct else "")
                    packages.setdefault(normalised(name[1]), _commit(path) or release)
    return {name: version for name, version in packages.items() if name not in unused}


def _checkouts(folder: str) -> dict[str, str]:
    """Return the commits of the lines `-e git+URL`, for which pip records only its clone's path."""
    commits = {}
    for name in _entries(f"{folder}/src"):
        git = f"{folder}/src/{name}/.git"
        head = _text(f"{git}/HEAD").strip()
        if head.startswith("ref: "):
            head = _text(f"{git}/{head.split()[1]}").strip()
        url = re.search(r"(?m)^\s*url = (\S+)", _text(f"{git}/config"))
        if head and url:
            commits[normalised(name)] = f"git+{_without_login(url[1])}@{head}"
    return commits


def _without_login(url: str) -> str:
    return re.sub(r"(?<=://)(?!git@)[^/]*@|[?#].*", "", url)


def _conda_packages(folder: str) -> tuple[dict[str, str], set[str]]:
    """Return conda's packages, and the names that they have put into `site-packages`."""
    packages: dict[str, str] = {}
    entries: set[str] = set()
    names = _text(f"{folder}/{CHANNELS_FILE}").split()
    for entry in _entries(f"{folder}/conda-meta"):
        if package := re.fullmatch(r"(.+)-([^-]+)-([^-]+)\.json", entry):
            record = _text(f"{folder}/conda-meta/{entry}")
            packages[f"conda:{package[1]}"] = f"{_channel(record, names)}{package[2]}={package[3]}"
            entries.update(re.findall(r'site-packages/([^/"]+)', record))
    return packages, entries


def _channel(record: str, names: list[str]) -> str:
    """Return "CHANNEL::" for a package from `defaults` or one of `names`, except conda-forge.

    Only the end of its URL counts, since a host may use a mirror.  A channel that was given by its
    address gets no name, because the public channel of that name may be a stranger's.
    """
    url = re.search(r'"url": *"([^"]+)/[^/"]+/[^/"]+"', record)
    if not url or url[1].endswith("/conda-forge"):
        return ""
    if url[1].endswith(("/pkgs/main", "/pkgs/r")):
        return "defaults::"
    return next((f"{name}::" for name in names if url[1].endswith(f"/{name}")), "")


def _import_path(folder: str) -> list[str]:
    """Return the folders with an environment's own packages, and then those that it borrows."""
    pythons = (name for name in _entries(f"{folder}/lib") if name.startswith("py"))
    own = [f"{folder}/lib/{python}/site-packages" for python in pythons]
    return own + [path for site in own for path in lent_to(site)]


def lent_to(site: str) -> list[str]:
    """Return the folders that an environment borrows, given that of its own packages."""
    from ast import literal_eval  # noqa: PLC0415  # A keeper must start quickly.

    lines = _text(f"{site}/{LENT_FILE}")
    return [literal_eval(path) for path in re.findall(r"addsitedir\((.*)\)", lines)]


def _commit(metadata: str) -> str | None:
    """Return the repository and commit that a package was installed from, if any (PEP 610)."""
    try:
        origin = json.loads(_text(f"{metadata}/direct_url.json"))
        url = _without_login(origin["url"])
        commit = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    except (ValueError, KeyError):
        return None
    inside = origin.get("subdirectory")
    return f"{commit}#subdirectory={inside}" if inside else commit


def _entries(folder: str) -> list[str]:
    return sorted(os.listdir(folder)) if os.path.isdir(folder) else []


def _text(path: str) -> str:
    with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""


def requested_by(files: dict[str, bytes], name: str) -> set[str]:
    """Return the packages that the file `name` and those that it includes ask for."""
    if name == "pyproject.toml":
        lock = files.get("uv.lock", b"").decode().split("[[package]]")
        own = "".join(one for one in lock if re.search(r'(?m)^source = \{ \w+ = "\." \}', one))
        return set(re.findall(r'\{ name = "([^"]+)"', own))
    names = set()
    paths = [name]
    for path in paths:
        for line in files.get(path, b"").decode().splitlines():
            if included := re.match(r"\s*(?:-r|--requirement)[\s=]*\./(\S+)", line):
                if included[1] not in paths:
                    paths.append(included[1])
            elif package := (
                re.match(r"\s*(\w[\w.-]*)(?:$|[\s\[(<>=!~;@])", line)
                or re.search(r"[#&]egg=([\w.-]+)", line)
                or re.search(r"/([\w.-]+?)-\d[^/\s]*\.(?:whl|tar\.gz|zip)", line)
            ):
                names.add(normalised(package[1]))
    return names

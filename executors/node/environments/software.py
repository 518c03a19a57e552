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


def write_version_report(folder: str, python: str | None, requested: set[str]) -> None:
    """Write the Python and package versions of the environment in `folder`.  Raises OSError."""
    packages = _package_versions(folder, requested)
    for name in _read_text(f"{folder}/{LAYERED_FILE}").split():
        packages.pop(name, None)
        packages.pop(f"conda:{name}", None)
    report = {"python": python, "packages": packages, "requested": sorted(requested & {*packages})}
    # Give the temporary file a random name, because several nodes might write the report at once.
    draft = f"{folder}/{REPORT_FILE}.{os.urandom(4).hex()}"
    with open(draft, "w", encoding="utf-8") as file:
        json.dump(report, file, sort_keys=True)
    os.replace(draft, f"{folder}/{REPORT_FILE}")


def refresh_version_report(folder: str) -> None:
    """Update an environment's saved list of package versions, after `setup` has installed more
    packages.  Raises OSError.
    """
    # Skip a report that `setup` has deleted or damaged.
    with suppress(ValueError):
        report = json.loads(_read_text(f"{folder}/{REPORT_FILE}"))
        write_version_report(folder, report["python"], set(report["requested"]))


def normalise_name(name: str) -> str:
    """Return a package's canonical name (PEP 503).  For example, `My_Lib` gives `my-lib`."""
    return re.sub(r"[-_.]+", "-", name).lower()


def importable_versions(folder: str) -> dict[str, str]:
    """Return the version of each package that the Python environment `folder` can import, including
    the machine's preinstalled packages that it uses.
    """
    versions: dict[str, str] = {}
    for site in _importable_site_folders(folder):
        for entry in _list_folder(site):
            if named := re.fullmatch(r"(\w[\w.]*)-(\d[^-]*)(-py.*)?\.(dist|egg)-info", entry):
                versions.setdefault(normalise_name(named[1]), named[2])
    return versions


def _package_versions(folder: str, requested: set[str]) -> dict[str, str]:
    """Return the version of each package in the environment `folder`.

    If a package is installed twice, report the copy that Python imports.
    """
    packages, of_conda = _conda_packages(folder)
    packages.update(_editable_git_commits(folder))
    # Omit pip and setuptools unless the user or another package requires them.  `venv` installs
    # both and uv does not, so the same requirements would otherwise give different reports.
    unused = {"pip", "setuptools"} - requested
    for site in _importable_site_folders(folder):
        for entry in _list_folder(site):
            if entry.endswith((".dist-info", ".egg-info", ".egg")) and entry not in of_conda:
                path = f"{site}/{entry}"
                places = "/METADATA", "/PKG-INFO", "/EGG-INFO/PKG-INFO", ""
                metadata = "".join(_read_text(path + place) for place in places)
                unused -= set(re.findall(r"(?m)^Requires-Dist: (?!.*\bextra\b)([\w.-]+)", metadata))
                name = re.search(r"(?m)^Name: *(\S+)", metadata)
                version = re.search(r"(?m)^Version: *(\S+)", metadata)
                if name and version:
                    # `direct_url.json` marks a package that was installed from a path or URL.
                    # Trust it only inside `folder`, because the machine's ordinary conda packages
                    # can have that file too.
                    is_direct = site.startswith(f"{folder}/") and _read_text(
                        f"{path}/direct_url.json"
                    )
                    release = version[1] + (" from a path or URL" if is_direct else "")
                    packages.setdefault(normalise_name(name[1]), _source_commit(path) or release)
    return {name: version for name, version in packages.items() if name not in unused}


def _editable_git_commits(folder: str) -> dict[str, str]:
    """Return the repository and commit of each package that was installed with `-e git+URL`.

    They are read from the clones, because pip records only the clones' paths.
    """
    commits = {}
    for name in _list_folder(f"{folder}/src"):
        git = f"{folder}/src/{name}/.git"
        head = _read_text(f"{git}/HEAD").strip()
        if head.startswith("ref: "):
            head = _read_text(f"{git}/{head.split()[1]}").strip()
        url = re.search(r"(?m)^\s*url = (\S+)", _read_text(f"{git}/config"))
        if head and url:
            commits[normalise_name(name)] = f"git+{_url_without_secrets(url[1])}@{head}"
    return commits


def _url_without_secrets(url: str) -> str:
    return re.sub(r"(?<=://)(?!git@)[^/]*@|[?#].*", "", url)


def _conda_packages(folder: str) -> tuple[dict[str, str], set[str]]:
    """Return the versions of the conda packages in the environment `folder`, and the names of the
    files and folders that they have put into `site-packages`.
    """
    packages: dict[str, str] = {}
    entries: set[str] = set()
    names = _read_text(f"{folder}/{CHANNELS_FILE}").split()
    for entry in _list_folder(f"{folder}/conda-meta"):
        if package := re.fullmatch(r"(.+)-([^-]+)-([^-]+)\.json", entry):
            record = _read_text(f"{folder}/conda-meta/{entry}")
            packages[f"conda:{package[1]}"] = (
                f"{_channel_prefix(record, names)}{package[2]}={package[3]}"
            )
            entries.update(re.findall(r'site-packages/([^/"]+)', record))
    return packages, entries


def _channel_prefix(record: str, names: list[str]) -> str:
    """Return the channel prefix, such as "nvidia::", for the conda package with this JSON `record`.

    Only `defaults` and the channels in `names` get a prefix, and conda-forge never does.  Only the
    end of the package's URL is compared, since a host may use a mirror.  A channel that was given
    by URL gets no prefix, because the public channel of that name may belong to someone else.
    """
    url = re.search(r'"url": *"([^"]+)/[^/"]+/[^/"]+"', record)
    if not url or url[1].endswith("/conda-forge"):
        return ""
    if url[1].endswith(("/pkgs/main", "/pkgs/r")):
        return "defaults::"
    return next((f"{name}::" for name in names if url[1].endswith(f"/{name}")), "")


def _importable_site_folders(folder: str) -> list[str]:
    """Return the environment's own `site-packages` folders, followed by those of the machine's
    Python that it also imports from.
    """
    pythons = (name for name in _list_folder(f"{folder}/lib") if name.startswith("py"))
    own = [f"{folder}/lib/{python}/site-packages" for python in pythons]
    return own + [path for site in own for path in inherited_site_folders(site)]


def inherited_site_folders(site: str) -> list[str]:
    """Return the machine's package folders that an environment also imports from.  `site` is the
    environment's own `site-packages`.
    """
    # Import late, so that the keeper, which loads this module, starts quickly.
    from ast import literal_eval  # noqa: PLC0415

    lines = _read_text(f"{site}/{LENT_FILE}")
    return [literal_eval(path) for path in re.findall(r"addsitedir\((.*)\)", lines)]


def _source_commit(metadata: str) -> str | None:
    """Return the repository and commit that a package was installed from, if any (PEP 610)."""
    try:
        origin = json.loads(_read_text(f"{metadata}/direct_url.json"))
        url = _url_without_secrets(origin["url"])
        commit = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    except (ValueError, KeyError):
        return None
    inside = origin.get("subdirectory")
    return f"{commit}#subdirectory={inside}" if inside else commit


def _list_folder(folder: str) -> list[str]:
    return sorted(os.listdir(folder)) if os.path.isdir(folder) else []


def _read_text(path: str) -> str:
    with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""


def requested_packages(files: dict[str, bytes], name: str) -> set[str]:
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
                names.add(normalise_name(package[1]))
    return names

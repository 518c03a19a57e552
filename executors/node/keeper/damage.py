"""Finds out after a failure whether an environment has lost files, as on a disk that is purged."""

from __future__ import annotations

import os
import re
import shlex
import time
from contextlib import suppress

from cluster_reconciler.executors.node.environments.marker import LAYER_HOOK, site_folders
from cluster_reconciler.executors.node.machine import names_in, read_json_object, read_text

SEARCH_S = 2.0
"""The longest search.  The keeper answers nobody meanwhile, and a shared disk may be slow."""


def damaged_environment_hint(environment: str, error: str) -> str:
    """Return advice on rebuilding the Python environment if an installed file is missing from it,
    or else "".
    """
    with suppress(OSError):
        if lost := _find_missing_installed_file(environment, error):
            name = os.path.relpath(lost, environment).rpartition("site-packages/")[2]
            return (
                f"its environment has lost files, such as {name}; to have it built anew, run "
                f"`rm -rf {shlex.quote(environment)}` on {os.uname().nodename}"
            )
    return ""


def _find_missing_installed_file(environment: str, error: str) -> str:
    """Return the path of an installed file that is missing from the Python environment, or "".

    The search has a time limit, so it starts with the packages that the message `error` mentions.
    """
    until = time.monotonic() + SEARCH_S
    of_conda = f"{environment}/conda-meta"
    if not os.path.isdir(of_conda) and not os.path.exists(f"{environment}/pyvenv.cfg"):
        return f"{environment}/pyvenv.cfg"
    packages = [(of_conda, name) for name in names_in(of_conda) if name.endswith(".json")]
    for site in site_folders(environment):
        hook = f"{site}/{LAYER_HOOK}.py"
        if os.path.exists(f"{site}/!layer.pth") and not os.path.exists(hook):
            return hook
        packages += ((site, name) for name in names_in(site) if name.endswith(".dist-info"))
    packages.sort(key=lambda package: package[1].partition("-")[0].lower() not in error.lower())
    for folder, name in packages:
        files_of = _files_of_conda_package if folder == of_conda else _files_of_wheel
        for path in files_of(folder, name):
            if time.monotonic() > until:
                return ""
            if not path.endswith(".pyc") and not os.path.lexists(path):
                return path
    return ""


def _files_of_wheel(site: str, name: str) -> list[str]:
    is_in_venv = os.path.exists(f"{site}/../../../pyvenv.cfg")
    if not is_in_venv and read_text(f"{site}/{name}/INSTALLER") not in {"pip", "uv"}:
        # Skip a package that conda installed.  Its RECORD file lists the paths on the machine that
        # built it, so files could wrongly appear to be missing here.
        return []
    files = re.findall(r'(?m)^([^",\n]+),', read_text(f"{site}/{name}/RECORD"))
    return [os.path.join(site, file) for file in files or [f"{name}/RECORD"]]


def _files_of_conda_package(records: str, name: str) -> list[str]:
    environment = os.path.dirname(records)
    files = [f"{environment}/{file}" for file in read_json_object(records, name).get("files", ())]
    metadata = re.findall(r"(?m)^.*?\.(?:dist|egg)-info", "\n".join(files))
    is_replaced_by_pip = not all(map(os.path.exists, metadata))
    return [] if is_replaced_by_pip else files

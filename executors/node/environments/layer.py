"""Installs a node's own copy of its packages into a thin layer over the shared environment."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments import (
    build_tools,
    frontend,
    installer,
    setuptools_plugin,
    software,
)
from cluster_reconciler.executors.node.environments.declared import (
    InstallEntry,
    Package,
    read_package_metadata,
)
from cluster_reconciler.executors.node.environments.marker import LAYER_HOOK, BuildFailed
from cluster_reconciler.executors.node.environments.sites import LAYER_VARIABLE
from cluster_reconciler.executors.node.environments.workspace import UvSyncPlan

_HOOK = f'''\
"""Puts the packages of the node's `install` before those of this environment."""
import os, site, sys

class Finders:
    """Gives editable finders a place on sys.path.  Python would ask them only after all of it."""
    def __init__(self, place, finders):
        self.place, self.finders = place, finders
    def __call__(self, place):
        if place != self.place:
            raise ImportError
        return self
    def find_spec(self, name, target=None):
        return next(filter(None, (one.find_spec(name, None) for one in self.finders)), None)

def add(folder):
    paths, finders = sys.path[:], sys.meta_path[:]
    site.addsitedir(folder)
    added = [path for path in sys.path if path not in paths]
    finders = [one for one in sys.meta_path if one not in finders and hasattr(one, "find_spec")]
    if finders:
        added.append(folder + "/editable-finders")
        sys.path_hooks.insert(0, Finders(added[-1], finders))
    sites = os.path.dirname(__file__), site.USER_SITE
    at = next((n for n, path in enumerate(paths) if path in sites), len(paths))
    sys.path[:] = paths[:at] + added + paths[at:]

projects = dict()

def add_projects():
    """Put the folder of each setup.py on the path as old pips did, but behind all packages."""
    for name, folder in projects.items():
        at = sys.path.index(os.path.dirname(__file__))  # PYTHONPATH comes before, and stays.
        module = name.replace("-", "_")
        sys.path[at:] = [path for path in sys.path[at:] if not is_old_install(path, module)]
        if os.path.exists(folder + "/setup.py"):
            sys.path.append(folder)

def is_old_install(path, name):
    """Return whether `setup.py install` or `develop` has put the package on the path with this."""
    eggs = [os.path.basename(path)] if path.endswith(".egg") else []
    if os.path.exists(path + "/setup.py") or os.path.exists(path + "/../setup.py"):
        eggs += (file[:-9] for file in os.listdir(path) if file.endswith(".egg-info"))
    return name in (egg.partition("-")[0].lower().replace(".", "_") for egg in eggs)

if os.environ.get("{LAYER_VARIABLE}"):
    add(os.environ["{LAYER_VARIABLE}"] + "/lib/python%d.%d/site-packages" % sys.version_info[:2])
if os.environ.get("{setuptools_plugin.PLUGIN_VARIABLE}"):
    sys.path.append(os.environ["{setuptools_plugin.PLUGIN_VARIABLE}"])
'''
_VERSION_VARIABLES = (
    # Three tools read this first variable: setuptools-scm, hatch-vcs and flit-scm.
    "SETUPTOOLS_SCM_PRETEND_VERSION",
    "PDM_BUILD_SCM_VERSION",
    "POETRY_DYNAMIC_VERSIONING_BYPASS",
    "UV_DYNAMIC_VERSIONING_BYPASS",
    "PBR_VERSION",
)
_FALLBACK = r"""(?m)^[^#\n]*\bfallback[_-]version["']? *[=:] *["']?(v?\d[\w.+!-]*)"""


class InstallRequest(NamedTuple):
    """The inputs for installing the user's own packages (the `install` setting) on one node.

    `main.main` describes `packed`, `name` and `flags`.
    """

    packed: str
    name: str
    lent: dict[str, str]
    flags: str
    entries: list[InstallEntry]
    workspace: UvSyncPlan
    layer: str
    copy: str
    """The folder in which the paths of the entries begin."""


def add_layer_hook(environment: str, names: frozenset[str]) -> None:
    """Add a start-up hook to a new environment, with which each node imports the packages `names`
    from its own folder (its layer).
    """
    site = _site_packages(environment)
    (site / f"{LAYER_HOOK}.py").write_text(_HOOK)
    # Python reads .pth files in sorted order, so the "!" puts this file first.
    (site / "!layer.pth").write_text(f"import {LAYER_HOOK}\n")
    # `add_projects` must run after `~of-the-machine.pth` has added the machine's packages to
    # `sys.path`.  The name `~projects.pth` sorts after that file.
    (site / "~projects.pth").write_text(f"import {LAYER_HOOK} as h; h.add_projects()\n")
    Path(environment, software.LAYERED_FILE).write_text("\n".join(sorted(names)))


def install_user_packages(
    order: InstallRequest, environment: str, *, may_use_it: bool = True
) -> list[Package]:
    """Install the packages of `install` into a fresh folder of the node (its layer), for the Python
    of `environment`.  Raises BuildFailed.

    With `may_use_it`, a backend that fails in isolation is tried with the environment's packages.
    """
    shutil.rmtree(order.layer, ignore_errors=True)
    site = order.layer / _site_packages(environment).relative_to(os.path.realpath(environment))
    site.mkdir(parents=True)
    # Red Hat's Python uses `lib64`, so link it as a virtual environment does.
    Path(order.layer, "lib64").symlink_to("lib")
    packages = []
    with installer.in_unpacked_folder(order.packed, order.name, f"{order.layer}.files"):
        command = frontend.installer_preferring_uv(environment, order.name, order.flags)
        for number, entry in enumerate(order.entries):
            folder = os.path.normpath(os.path.join(order.copy, entry.folder))
            if entry in order.workspace.unpackaged:
                (site / f"folder-{number}.pth").write_bytes(os.fsencode(folder))
                continue
            installer.log_line(f"installing the package in {entry.folder!r}")
            before = set(site.glob("*.dist-info"))
            try:
                _install_editable(command, order, entry, environment, may_use_it=may_use_it)
                packages.append(
                    read_package_metadata(entry, _metadata_of_new_package(site, before))
                )
            except BuildFailed as error:
                # Remove the task's own paths, so that the same failure has the same text in every
                # task.
                cause = str(error).replace(Path(order.copy).as_uri(), ".").replace(order.copy, ".")
                raise BuildFailed(f"{entry.folder!r} cannot be installed: {cause}") from None
            line = f"import {LAYER_HOOK} as h; h.projects[{packages[-1].name!a}] = {folder!a}\n"
            (site / f"folder-{number}.pth").write_text(line)
    return packages


def _install_editable(
    command: frontend.InstallCommand,
    order: InstallRequest,
    entry: InstallEntry,
    environment: str,
    *,
    may_use_it: bool,
) -> None:
    """Install one of the user's packages for this node in editable mode, without dependencies.

    With `may_use_it`, a failed build is retried with access to the packages of `environment`.
    Raises BuildFailed.
    """
    folder = os.path.normpath(os.path.join(order.copy, entry.folder))
    env = dict.fromkeys(_VERSION_VARIABLES, entry.version or _version_without_git(folder))
    env.update(setuptools_plugin.write_plugin(folder, _uploaded_file_names(entry.folder, order)))
    options = ["--no-deps", "--prefix", order.layer, "-e", Path(folder).as_uri()]
    if not command.is_uv:
        # Without `--ignore-installed`, pip would uninstall a package of the same name from the
        # shared environment.
        options += "--ignore-installed", "--use-pep517", "--no-warn-script-location"
    elif command.version_of_uv() < (0, 7):
        # Force a rebuild, because old versions of uv reuse an earlier build.  Avoid `--reinstall`
        # on newer versions, since it causes extra requests to the package index.
        options.append("--reinstall")
    tools = build_tools.BuildTools(command, environment, order.layer, folder)
    try:
        if build_tools.backend_that_rebuilds_on_import(folder):
            tools.install(build_tools.read_build_requirements(folder))
            tools.build(*options, **env)
        else:
            command.run(*options, **env)
        return
    except BuildFailed as error:
        if not may_use_it:
            raise
        first_error = error
    installer.log_line(
        "the package did not build; trying again without build isolation, so that the build can "
        "use the environment's packages"
    )
    env[LAYER_VARIABLE] = order.layer
    has_tools = False
    # Go on if the build tools cannot be installed: the environment's packages may be enough.
    with suppress(BuildFailed):
        tools.install(build_tools.missing_build_requirements(folder, environment))
        has_tools = True
    try:
        tools.build(*options, **env)
    except BuildFailed as error:
        raise (error if has_tools else first_error) from None


def _uploaded_file_names(folder: str, order: InstallRequest) -> set[str]:
    """Return the names of the files and subfolders in `folder` that were uploaded from the group's
    `copy` folder.
    """
    # Read the list of uploaded files from the task's own folder.  A reused machine's folder has a
    # `code.list` too, but that one is outdated.
    paths = installer.read_text_or_empty(f"{os.path.dirname(order.packed)}/code.list").split("\0")[
        :-1
    ]
    start = "" if folder == "." else f"{folder}/"
    return {path[len(start) :].partition("/")[0] for path in paths if path.startswith(start)}


def _version_without_git(folder: str) -> str:
    """Guess the version of a package whose git history is not available.

    Use the version in PKG-INFO, or else the project's `fallback_version`, or else "0.0.0".
    """
    released = re.findall(
        r"(?m)^Version: *(\S+)", installer.read_text_or_empty(f"{folder}/PKG-INFO")
    )
    fallbacks = re.findall(_FALLBACK, "\n".join(read_build_configs(folder)))
    return next(iter(released + fallbacks), "0.0.0")


def read_build_configs(folder: str) -> list[str]:
    """Return the text of the folder's pyproject.toml, setup.cfg and setup.py, or "" for each one
    that is missing.
    """
    names = "pyproject.toml", "setup.cfg", "setup.py"
    return [installer.read_text_or_empty(f"{folder}/{name}") for name in names]


def _metadata_of_new_package(site: Path, before: set[Path]) -> Path:
    """Return the METADATA file of the package just installed in `site`.  Raises BuildFailed.

    `before` has the `.dist-info` folders from before that installation.
    """
    after = set(site.glob("*.dist-info"))
    if any(site.glob("*.egg-link")):
        raise BuildFailed(
            "pip or setuptools is too old for `install`; allow at least pip 21.3 and setuptools "
            "64 in your requirements"
        )
    if len({path.name.partition("-")[0] for path in after}) <= len(before):
        raise BuildFailed(
            "another folder in `install` has a package of the same name; list only one of them"
        )
    return min(after - before) / "METADATA"


def _site_packages(environment: str) -> Path:
    """Return the environment's `site-packages` folder.

    Symlinks are resolved, because conda also makes it reachable through a link named `python3.1`.
    """
    return next(Path(environment).glob("lib/py*/site-packages")).resolve()
